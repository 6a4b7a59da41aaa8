// SVG charts: learning curves that can be inspected with the pointer or the keyboard, and bars of round durations.

import { byId, el, figure, fill, nameOf, several, svg } from "./dom.js";

const MOST_STYLES = 8;
const TOP = 12, BOTTOM = 28, LEFT = 46;

let data = null;
let metric = { name: "metric", maximize: true, target: null };
let picked = new Set();
let at = null; // The position among all scored rounds, which `data` may only sample, of the round that the tooltip shows.
let nearby = null; // Consecutive rounds around that position.
let readScores = null;
let isRedrawing = false;
const NEARBY = 40;

/** Draws the curves. `scores(before, count)` loads consecutive rounds. */
export function drawCurves(found, about, scores) {
  readScores = scores;
  // If the members only vote, this site's own curve takes the place of the swarm's.
  data = about.only_votes ? { positions: found.own.positions, rounds: found.own.rounds, swarm: found.own.values, members: [] } : found;
  metric = about;
  if (at !== null && at > (data.positions.at(-1) ?? -1)) at = null;
  if (nearby) nearby.isOld = true; // A rollback gives positions to other rounds.
  redraw();
}

/** Removes the curves of a swarm that the page no longer shows. */
export function forgetCurves() {
  data = at = nearby = table = null;
  picked = new Set();
  for (const id of ["curves", "key", "curves-table", "times-chart"]) fill(byId(id), null, () => []);
}

const mainName = () => (metric.only_votes ? "You" : "Swarm");
const styled = () => data.members.length <= MOST_STYLES ? data.members : data.members.filter((each) => picked.has(each.id)).slice(0, MOST_STYLES);
const styleOf = (member) => `s${styled().indexOf(member)}`;

function ticks(low, high, most) {
  const rough = (high - low) / most, power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].map((each) => each * power).find((each) => each >= rough);
  const found = [];
  for (let i = Math.ceil(low / step); i * step <= high + step / 1e6; i++) found.push(Number((i * step).toPrecision(12)) + 0);
  return found;
}

/** Returns the range of the y-axis. It covers all swarm values, and member values except outliers such as a Byzantine member's. */
function extent() {
  const values = data.members.flatMap((each) => each.values).filter((value) => value !== null).sort((a, b) => a - b);
  const rare = Math.floor(values.length * (data.members.length > MOST_STYLES ? 0.1 : 0.02));
  let from = Math.min(...data.swarm, values[rare] ?? Infinity), to = Math.max(...data.swarm, values.at(-1 - rare) ?? -Infinity);
  const span = to - from;
  for (const level of [metric.target, metric.alone]) if (level !== null && level - to < span && from - level < span) { from = Math.min(from, level); to = Math.max(to, level); }
  const room = (to - from || Math.abs(to) || 1) * 0.06;
  return [from - room, to + room];
}

const clipped = (text, most) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);

/** Moves overlapping labels apart. */
function apart(labels, least, low, high) {
  labels.sort((a, b) => a.y - b.y);
  for (let i = 0, y = low; i < labels.length; i++) { labels[i].y = Math.max(labels[i].y, y); y = labels[i].y + least; }
  for (let i = labels.length - 1, y = high; i >= 0; i--) { labels[i].y = Math.min(labels[i].y, y); y = labels[i].y - least; }
  return labels;
}

function pathOf(values, x, y) {
  let path = "", pen = "M";
  values.forEach((value, i) => {
    if (value === null) { pen = "M"; return; }
    path += `${pen}${x(i).toFixed(1)} ${y(value).toFixed(1)}${pen === "M" ? "h0" : ""}`; // "h0" keeps a value between two gaps visible.
    pen = "L";
  });
  return path;
}

/** Returns the path of the band between the 10th and 90th percentiles of the members' metrics. */
function band(s) {
  const sorted = data.rounds.map((_, i) => data.members.map((each) => each.values[i]).filter((value) => value !== null).sort((a, b) => a - b));
  const edge = (part) => sorted.map((values, i) => `${s.x(i).toFixed(1)} ${s.y(values[Math.round((values.length - 1) * part)]).toFixed(1)}`);
  return `M${edge(0.9).join("L")}L${edge(0.1).reverse().join("L")}Z`;
}

export function redraw() {
  const box = byId("curves");
  if (!data) return;
  const width = Math.round(box.clientWidth);
  fill(byId("key"), [data.members.map((each) => [each.id, each.name, each.values.at(-1)]), [...picked], width < 700], () => key(width));
  isRedrawing = true; // The old drawing loses the focus, but the reader has not left it.
  fill(box, [data, metric, width, [...picked]], () => {
    if (metric.only_votes && !data.rounds.length) return el("p", { class: "quiet" }, "The blockchain records only the members' votes on each model. A member with a project folder sees its own curve here after the first round.");
    if (!data.rounds.length) return el("p", { class: "quiet" }, "Members report a global model's metric when they submit their next update. The first reports arrive during the second round.");
    return [curves(width), el("div", { class: "readout", hidden: true })];
  });
  isRedrawing = false;
  point(at);
}

const sample = (style) => svg("svg", { class: "sample", viewBox: "0 0 30 10", "aria-hidden": "true" }, svg("path", { class: `curve ${style}`, d: "M0 5H30" }));

function key(width) {
  const few = data.members.length <= MOST_STYLES;
  if (few && width >= 700) return []; // The curves are labeled directly.
  return [few ? el("span", {}, sample("swarm"), mainName()) : el("p", { class: "quiet" }, `The band covers the middle 80% of members. Select up to ${MOST_STYLES} members to see their curves:`), data.members.map((member) =>
    el("button", { type: "button", "data-key": member.id, "aria-pressed": String(picked.has(member.id)), onclick: () => pick(member.id) },
      styled().includes(member) ? sample(styleOf(member)) : null,
      el("span", {}, nameOf(member)), el("span", { class: "quiet" }, figure(member.values.findLast((value) => value !== null)))))];
}

function pick(id) {
  if (!picked.delete(id)) picked.add(id);
  redraw();
  if (table) drawTable(table);
}

function scales(width, height) {
  const wide = width >= 700, named = wide && styled().length > 0;
  const right = named ? Math.min(240, 48 + 8.2 * Math.max(...styled().map((each) => nameOf(each).length), 5)) : wide ? 90 : 12;
  const [low, high] = extent();
  const first = data.rounds[0], last = data.rounds.at(-1), inner = width - LEFT - right;
  const ofRound = (round) => LEFT + (last === first ? inner / 2 : ((round - first) / (last - first)) * inner);
  return {
    right, low, high, inner, ofRound,
    x: (i) => ofRound(data.rounds[i]),
    y: (value) => Math.min(height - BOTTOM, Math.max(TOP, TOP + ((high - value) / (high - low)) * (height - TOP - BOTTOM))),
  };
}

function curves(width) {
  const height = width < 700 ? 250 : 340, s = scales(width, height), last = data.rounds.length - 1;
  const edge = width - s.right;
  const drawing = svg("svg", {
    viewBox: `0 0 ${width} ${height}`, height, tabindex: 0, role: "slider", "data-key": "curves",
    "aria-label": `${metric.name} of the global model by round. Use the arrow keys to step through the values.`,
    "aria-valuemin": data.rounds[0], "aria-valuemax": data.rounds[last], "aria-valuenow": data.rounds[last],
    onkeydown: onKey, onpointermove: onPointer, onpointerdown: onPointer,
    onpointerleave: (event) => { if (event.pointerType === "mouse") point(null); }, // A finger leaves after every tap.
    onblur: () => { if (!isRedrawing) point(null); },
  });
  for (const value of ticks(s.low, s.high, 7)) {
    drawing.append(svg("path", { class: "grid", d: `M${LEFT} ${s.y(value)}H${edge}` }), svg("text", { x: LEFT - 8, y: s.y(value) + 4, "text-anchor": "end" }, figure(value)));
  }
  const spans = data.rounds[last] - data.rounds[0];
  const marks = spans ? ticks(data.rounds[0], data.rounds[last], Math.min(spans, Math.max(6, Math.floor(s.inner / 70)))) : [data.rounds[0]];
  for (const round of marks.filter(Number.isInteger)) {
    const x = s.ofRound(round);
    drawing.append(svg("text", { class: "round", x, y: height - 8, "text-anchor": x > width - 20 ? "end" : "middle" }, round));
  }
  for (const [kind, level, text] of [["target", metric.target, "target"], ["alone", metric.alone, "your local model"]]) {
    if (level === null || level < s.low || level > s.high) continue;
    drawing.append(svg("path", { class: kind, d: `M${LEFT} ${s.y(level)}H${edge}` }), svg("text", { class: kind, x: edge - 6, y: s.y(level) + (kind === "alone" ? 16 : -6), "text-anchor": "end" }, `${text} ${figure(level)}`));
  }
  if (data.members.length > MOST_STYLES) drawing.append(svg("path", { class: "band", d: band(s) }));
  for (const member of styled()) drawing.append(svg("path", { class: `curve ${styleOf(member)}`, d: pathOf(member.values, s.x, s.y) }));
  drawing.append(svg("path", { class: "curve swarm", d: pathOf(data.swarm, s.x, s.y) }));
  const best = data.rounds.indexOf(metric.best);
  if (best >= 0) drawing.append(svg("circle", { class: "best-dot", r: 6, cx: s.x(best), cy: s.y(data.swarm[best]) }), svg("text", { class: "best-dot", x: s.x(best), y: s.y(data.swarm[best]) + 22, "text-anchor": best > last * 0.9 ? "end" : "middle" }, "best"));
  if (width >= 700) {
    const ends = [{ name: mainName(), kind: "swarm", values: data.swarm }, ...styled().map((each) => ({ name: nameOf(each), kind: styleOf(each), values: each.values }))];
    const labels = ends.map((each) => ({ ...each, y: s.y(each.values.findLast((value) => value !== null)) }));
    for (const label of apart(labels, 17, TOP + 4, height - BOTTOM)) {
      drawing.append(svg("path", { class: `curve ${label.kind}`, d: `M${edge + 8} ${label.y}h20` }), svg("text", { class: `end ${label.kind === "swarm" ? "swarm" : ""}`, x: edge + 34, y: label.y + 4.5 }, clipped(label.name, 24)));
    }
  }
  drawing.append(svg("path", { class: "cross", visibility: "hidden" }), svg("circle", { class: "dot", r: 5, visibility: "hidden" }));
  return drawing;
}

function onKey(event) {
  const last = data.positions.at(-1), now = at ?? last;
  const step = Math.max(1, Math.round(last / 10));
  const to = { ArrowLeft: at === null ? last : now - 1, ArrowDown: now - 1, ArrowRight: now + 1, ArrowUp: now + 1, PageDown: now - step, PageUp: now + step, Home: 0, End: last }[event.key];
  if (event.key === "Escape") point(null);
  if (to === undefined) return;
  event.preventDefault();
  point(Math.max(0, Math.min(last, to)));
}

function onPointer(event) {
  const drawing = event.currentTarget, place = event.clientX - drawing.getBoundingClientRect().left;
  const s = scales(Math.round(byId("curves").clientWidth), drawing.height.baseVal.value);
  let nearest = 0;
  for (let i = 1; i < data.rounds.length; i++) if (Math.abs(s.x(i) - place) < Math.abs(s.x(nearest) - place)) nearest = i;
  point(data.positions[nearest]);
}

let isLoadingNearby = false;

/** Returns the scores that include a position. If the sample leaves it out, they are loaded, and then shown. */
function scoresAt(place) {
  if (data.positions.includes(place)) return data;
  const isKnown = nearby?.positions.includes(place);
  if ((!isKnown || nearby.isOld) && !isLoadingNearby) {
    isLoadingNearby = true;
    readScores(place + NEARBY / 2, NEARBY).then((found) => {
      isLoadingNearby = false;
      nearby = found;
      if (data) point(at < found.total ? at : null);
    }, () => { isLoadingNearby = false; }); // The page reports a lost server by itself.
  }
  return isKnown ? nearby : null;
}

/** Highlights one round with a vertical line, a tooltip of its values, and a text for screen readers. */
function point(place) {
  at = place;
  const box = byId("curves"), drawing = box.querySelector("svg"), readout = box.querySelector(".readout");
  if (!drawing) return;
  const scores = place === null ? data : scoresAt(place);
  if (!scores) return;
  const i = scores.positions.indexOf(place), round = scores.rounds[i];
  const cross = drawing.querySelector(".cross"), dot = drawing.querySelector(".dot");
  for (const each of [cross, dot]) each.setAttribute("visibility", place === null ? "hidden" : "visible");
  readout.hidden = place === null;
  if (place === null) return;
  const width = Math.round(box.clientWidth), height = drawing.height.baseVal.value, s = scales(width, height), x = s.ofRound(round);
  cross.setAttribute("d", `M${x} ${TOP}V${height - BOTTOM}`);
  dot.setAttribute("cx", x);
  dot.setAttribute("cy", s.y(scores.swarm[i]));
  const rows = [[mainName(), scores.swarm[i]], ...styled().map((each) => [nameOf(each), scores.members.find(({ id }) => id === each.id)?.values[i]])];
  readout.replaceChildren(el("strong", {}, `Round ${round}`), el("table", { role: "presentation" }, rows.map(([name, value]) => el("tr", {}, el("td", {}, clipped(name, 24)), el("td", { class: "number" }, figure(value))))));
  readout.style.left = x > width / 2 ? "auto" : `${x + 12}px`;
  readout.style.right = x > width / 2 ? `${width - x + 12}px` : "auto";
  drawing.setAttribute("aria-valuenow", round);
  drawing.setAttribute("aria-valuetext", `Round ${round}: ${rows.map(([name, value]) => `${name} ${figure(value)}`).join(", ")}`);
}

const MOST_COLUMNS = 12;

let table = null;

/** Draws a page of consecutive rounds as a table, newest first. In a large swarm, only the selected members get a column. */
export function drawTable(page) {
  table = page;
  const members = page.members.length <= MOST_COLUMNS ? page.members : page.members.filter((each) => picked.has(each.id));
  fill(byId("curves-table"), [page.rounds, page.swarm, members, mainName()], () => [
    el("thead", {}, el("tr", {}, el("th", { scope: "col" }, "Round"), el("th", { scope: "col", class: "number" }, mainName()), members.map((each) => el("th", { scope: "col", class: "number" }, nameOf(each))))),
    el("tbody", {}, page.rounds.map((round, i) => el("tr", {}, el("th", { scope: "row" }, round), el("td", { class: "number" }, figure(page.swarm[i])), members.map((each) => el("td", { class: "number" }, figure(each.values[i]))))).reverse()),
  ]);
}

/** Draws each round's training and merging time as a stacked bar. */
export function drawTimes(times) {
  const box = byId("times-chart"), width = Math.round(box.clientWidth), height = 150;
  fill(box, [times, width], () => {
    if (!times.rounds.length) return el("p", { class: "quiet" }, "No rounds have completed yet.");
    const most = Math.max(1, ...times.rounds.map((_, i) => times.collecting[i] + times.merging[i]));
    const room = height - TOP - BOTTOM, inner = width - LEFT - 4, step = inner / times.rounds.length, thick = Math.min(26, Math.max(1, step * 0.72));
    const drawing = svg("svg", { viewBox: `0 0 ${width} ${height}`, height, role: "img", "aria-label": `Duration of the last ${several(times.rounds.length, "round")}, at most ${most} s each` });
    for (const value of ticks(0, most, 3)) drawing.append(svg("path", { class: "grid", d: `M${LEFT} ${height - BOTTOM - (value / most) * room}H${width - 4}` }), svg("text", { x: LEFT - 8, y: height - BOTTOM - (value / most) * room + 4, "text-anchor": "end" }, `${figure(value)} s`));
    times.rounds.forEach((round, i) => {
      const x = LEFT + i * step + (step - thick) / 2, low = (times.collecting[i] / most) * room, high = (times.merging[i] / most) * room;
      drawing.append(svg("rect", { class: "bar collecting", x, width: thick, y: height - BOTTOM - low, height: low }), svg("rect", { class: "bar merging", x, width: thick, y: height - BOTTOM - low - high, height: high }));
    });
    const last = times.rounds.length - 1;
    for (const i of new Set([0, last])) drawing.append(svg("text", { x: LEFT + (i + 0.5) * step, y: height - 8, "text-anchor": last && i ? "end" : last ? "start" : "middle" }, `round ${times.rounds[i]}`));
    return drawing;
  });
}
