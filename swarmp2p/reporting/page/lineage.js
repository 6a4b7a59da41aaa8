// Lists the global models, newest first, with a line from each model to the model that it was trained from.

import { byId, el, figure, fill, listed, nameOf, several, since, svg, tag } from "./dom.js";

const STEP = 16, HEIGHT = 56, MIDDLE = HEIGHT / 2;
const x = (lane) => STEP / 2 + 2 + lane * STEP;

function lines(row, lanes) {
  const behind = (lane) => (lane ? "behind" : null), own = x(row.lane);
  const drawing = svg("svg", { width: x(lanes - 1) + STEP / 2 + 2, height: HEIGHT, viewBox: `0 0 ${x(lanes - 1) + STEP / 2 + 2} ${HEIGHT}`, "aria-hidden": "true" });
  for (const lane of row.through) drawing.append(svg("path", { class: behind(lane), d: `M${x(lane)} 0V${HEIGHT}` }));
  for (const lane of row.children) drawing.append(svg("path", { class: behind(lane), d: lane === row.lane ? `M${own} 0V${MIDDLE}` : `M${x(lane)} 0C${x(lane)} ${MIDDLE} ${own} ${MIDDLE / 2} ${own} ${MIDDLE}` }));
  if (row.parent !== null) drawing.append(svg("path", { class: behind(row.lane), d: `M${own} ${MIDDLE}V${HEIGHT}` }));
  drawing.append(svg("circle", { class: row.best ? "best" : behind(row.lane), cx: own, cy: MIDDLE, r: row.head || row.best ? 7 : 5 }));
  return drawing;
}

export function cid(text, short = `${text.slice(0, 6)}…${text.slice(-6)}`) {
  if (!navigator.clipboard) return el("code", { title: text }, short);
  return el("button", { type: "button", class: "copy", "data-key": text, title: `Copy ${text}`, onclick: (event) => copy(event.currentTarget, text, short) }, el("code", {}, short));
}

async function copy(button, text, short) {
  await navigator.clipboard.writeText(text);
  button.firstChild.textContent = "copied";
  setTimeout(() => { button.firstChild.textContent = short; }, 1200);
}

function updates(row) {
  if (row.parent === null) return "–";
  const out = row.excluded.length ? el("span", { class: "quiet" }, `without ${listed(row.excluded.map(nameOf))}`) : null;
  return [several(row.included, "update"), out];
}

function mergedBy(row) {
  if (row.parent === null) return "–";
  const parts = new Set(row.merged_by.flatMap((each) => each.slices)).size;
  const named = (each) => (each.slices.length < parts ? `${nameOf(each)} (slice ${each.slices.map((slice) => slice + 1).join(", ")})` : nameOf(each));
  const shown = row.merged_by.slice(0, 4).map(named), more = row.merged_by.length - shown.length;
  return listed(more > 0 ? [...shown, `${more} more`] : shown) || "–";
}

export function drawModels(page) {
  fill(byId("models-rows"), page, () => page.rows.map((row) =>
    el("tr", { class: row.left_behind ? "behind" : null },
      el("td", {}, lines(row, page.lanes)),
      el("td", {}, el("span", { class: "who" }, row.training_round ? `Round ${row.training_round}` : "Initial model"), row.best && tag("best", "best"), row.head && tag("", "latest"), row.left_behind && tag("out", "rolled back"), el("span", { class: "quiet" }, cid(row.cid), row.parent === null ? null : el("span", { class: "slim" }, ` · ${several(row.included, "update")}`))),
      el("td", { class: "number" }, figure(row.metric), row.reports ? el("span", { class: "quiet roomy" }, `improved for ${row.improved} of ${row.reports}`) : null),
      el("td", { class: "roomy" }, updates(row)),
      el("td", { class: "roomy" }, mergedBy(row)),
      el("td", { class: "roomy" }, row.at ? since(row.at) : "–"))));
}
