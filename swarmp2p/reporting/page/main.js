// Loads the swarm's state from the server, and reloads it whenever it changes.

import { drawCurves, drawTimes, redraw } from "./chart.js";
import { byId, capital, duration, el, fill, setNow, tick, whole } from "./dom.js";
import { drawModels } from "./lineage.js";
import { drawEnd, drawFigures, drawHappenings, drawHead, drawMembers, drawMoney, drawOwn, drawRound, drawSites } from "./sections.js";

const MEMBERS = 12, MODELS = 10, HAPPENINGS = 10;
const state = { summary: null, curves: null, firstMember: 0 };

const read = async (path) => {
  const answer = await fetch(path);
  if (!answer.ok) throw new Error(`${path}: ${answer.status}`);
  return answer.json();
};

/** Renders the pagination buttons of a list. */
function pages(id, { first, count, total, newer, older }) {
  fill(byId(id), [first, count, total], () => total <= count ? [] : [
    `${whole(first + 1)} to ${whole(Math.min(total, first + count))} of ${whole(total)}`,
    el("button", { type: "button", "data-key": "newer", disabled: !newer, onclick: newer }, "Back"),
    el("button", { type: "button", "data-key": "older", disabled: !older, onclick: older }, "More"),
  ]);
}

/** Returns a function that loads and draws the current page of a list that the server paginates. */
function list(path, count, id, draw) {
  const before = [null];
  async function load() {
    const at = before.at(-1), found = await read(`${path}?count=${count}${at === null ? "" : `&before=${at}`}`);
    draw(found);
    const go = (step) => () => { step(); load().catch(lost); };
    pages(id, {
      first: found.first, count, total: found.total,
      newer: before.length > 1 ? go(() => before.pop()) : null,
      older: found.next === null ? null : go(() => before.push(found.next)),
    });
  }
  return load;
}

async function loadSummary() {
  const summary = await read("summary.json");
  setNow(summary.now);
  state.summary = summary;
  drawHead(summary);
  if (!summary.round) return;
  drawRound(summary);
  drawOwn(summary);
  drawMoney(summary.money);
  members();
  figures();
}

function figures() {
  if (!state.summary?.round) return;
  drawEnd(state.summary, state.curves);
  drawFigures(state.summary, state.curves);
}

function members() {
  const total = state.summary.members.length, first = Math.min(state.firstMember, Math.max(0, total - 1));
  const go = (to) => () => { state.firstMember = to; members(); };
  drawMembers(state.summary, first, MEMBERS);
  pages("members-pages", { first, count: MEMBERS, total, newer: first > 0 ? go(Math.max(0, first - MEMBERS)) : null, older: first + MEMBERS < total ? go(first + MEMBERS) : null });
}

async function loadCurves() {
  const curves = await read("curves.json");
  for (const each of [curves, curves.own, curves.times]) each.rounds = each.training_rounds;
  state.curves = curves;
  const { metric } = state.summary.swarm;
  byId("learning-note").textContent = `${capital(metric.name)}, as measured ${metric.only_votes ? "on your test data" : "by each member on its own data"}. ${metric.maximize ? "Higher" : "Lower"} is better.`;
  drawCurves(state.curves, { ...metric, best: state.summary.is_best_judged ? state.summary.best_round : null });
  drawTimes(state.curves.times);
  const { collecting, merging } = state.summary.seconds ?? {};
  byId("times-text").textContent = collecting === null || collecting === undefined ? "" : `Pale bars: training (median ${duration(collecting)}). Solid bars: merging (median ${duration(merging)}).`;
  figures();
}

/** Throttles `load`, so that calls never overlap and are at least `pause` milliseconds apart. */
function paced(load, pause) {
  let wanted = false, busy = false;
  return async function want() {
    wanted = true;
    if (busy) return;
    busy = true;
    while (wanted) {
      wanted = false;
      await load().catch(lost);
      await new Promise((done) => { setTimeout(done, pause); });
    }
    busy = false;
  };
}

const parts = [
  paced(loadSummary, 300),
  paced(loadCurves, 1000),
  paced(async () => drawSites(await read("sites.json")), 2000),
  paced(list("models.json", MODELS, "models-pages", drawModels), 1000),
  paced(list("happenings.json", HAPPENINGS, "happenings-pages", drawHappenings), 1000),
];

function live(on, text) {
  byId("live").textContent = text;
  byId("live").classList.toggle("on", on);
}

/** Shows that the connection is lost. Errors other than failed fetches are also logged to the console. */
function lost(error) {
  live(false, "connection lost, retrying");
  if (error instanceof Error && !(error instanceof TypeError && error.message.includes("fetch"))) console.error(error);
}

let events = null;

/** Subscribes to changes only while the tab is visible, because browsers allow six connections per server across all tabs. */
function follow() {
  if (document.hidden) {
    events?.close();
    events = null;
  } else if (!events || events.readyState === EventSource.CLOSED) { // Any status but 200, such as a proxy's 502, closes it permanently.
    events = new EventSource("events");
    events.onmessage = () => { live(true, "live"); for (const part of parts) part(); };
    events.onerror = lost;
  }
}

await loadSummary().catch(lost);
follow();
document.addEventListener("visibilitychange", follow);
setInterval(() => { follow(); tick(); if (state.summary?.round) { drawRound(state.summary); members(); } }, 1000);
new ResizeObserver(() => { redraw(); if (state.curves) drawTimes(state.curves.times); }).observe(byId("curves"));
