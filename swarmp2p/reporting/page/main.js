// Loads the swarm's state from the server, and reloads it whenever it changes.

import { drawCurves, drawTable, drawTimes, forgetCurves, redraw } from "./chart.js";
import { byId, capital, duration, el, fill, serverNow, setNow, stopClock, tick, whole } from "./dom.js";
import { drawModels } from "./lineage.js";
import { drawDevices, drawEnd, drawFigures, drawHappenings, drawHead, drawMembers, drawMoney, drawOwn, drawRound, drawSilence, drawSites, peerProblem } from "./sections.js";

const MEMBERS = 12, MODELS = 10, HAPPENINGS = 10, SCORES = 50;
/** Seconds without a sign that the summary is current, after which the page says so. The server sends one every two. */
const SILENCE = 8;
const TIMEOUT_MS = 60000;
const state = { summary: null, curves: null, firstMember: 0, currentAt: serverNow(), listeningFrom: serverNow(), isLost: false };
/** The earlier pages of each list. */
const trails = [];

/** The error of a request whose answer may belong to the swarm that the page showed before. */
class Outdated extends Error {}

const read = async (path) => {
  const contract = state.summary?.swarm.contract;
  const answer = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!answer.ok) throw new Error(`${path}: ${answer.status}`);
  const found = await answer.json();
  if (contract !== state.summary?.swarm.contract) throw new Outdated();
  return found;
};

const withTrainingRounds = (scores) => ({ ...scores, rounds: scores.training_rounds });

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
  trails.push(before);
  async function load() {
    const at = before.at(-1), found = await read(`${path}?count=${count}${at === null ? "" : `&before=${at}`}`);
    if (at !== before.at(-1)) return; // The reader has turned the page meanwhile.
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
  const isOtherSwarm = state.summary?.swarm.contract !== summary.swarm.contract;
  setNow(summary.now);
  heardAt = serverNow();
  state.summary = summary;
  if (isOtherSwarm) forgetSwarm();
  drawHead(summary);
  if (summary.round) {
    drawDevices(summary.devices);
    drawOwn(summary);
    drawMoney(summary.money);
  }
  markCurrent();
}

/** Removes what the page has drawn for another experiment, and loads this one's. */
function forgetSwarm() {
  state.curves = null;
  state.firstMember = 0;
  for (const trail of trails) trail.length = 1;
  forgetCurves();
  for (const id of ["sites-grids", "models-rows", "happenings-rows"]) fill(byId(id), null, () => []);
  for (const part of parts.slice(1)) part();
}

/** Records that the summary is current. */
function markCurrent() {
  state.currentAt = serverNow();
  state.isLost = false;
  drawClocked();
}

/** Draws everything that depends on the time, or on whether the figures are current. */
function drawClocked() {
  const { summary } = state, isOld = serverNow() - state.currentAt > SILENCE;
  const isSilent = state.isLost || (isOld && serverNow() - state.listeningFrom > SILENCE);
  const lacksChain = Boolean(summary?.trouble);
  stopClock(lacksChain && summary.round ? summary.read_at : isSilent || isOld ? state.currentAt : null);
  document.body.classList.toggle("stale", isSilent || lacksChain);
  drawSilence(isSilent);
  if (isSilent) live(false, "connection lost, retrying");
  else if (isOld || !summary) live(false, "updating");
  else if (lacksChain) live(false, "not live");
  else if (peerProblem(summary)) live(false, "without your peer");
  else live(true, "live");
  tick();
  if (!summary?.round) return;
  drawRound(summary);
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
  drawCurves(state.curves, { ...metric, best: state.summary.is_best_judged ? state.summary.best_round : null },
    async (before, count) => withTrainingRounds(await read(`scores.json?count=${count}&before=${before}`)));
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

const loadTable = list("scores.json", SCORES, "curves-pages", (page) => drawTable(withTrainingRounds(page)));
const details = document.querySelector("#learning details");
const wantTable = paced(async () => details.open && loadTable(), 1000);
details.addEventListener("toggle", wantTable);

const parts = [
  paced(loadSummary, 300),
  paced(loadCurves, 1000),
  wantTable,
  paced(async () => drawSites(await read("sites.json")), 2000),
  paced(list("models.json", MODELS, "models-pages", drawModels), 1000),
  paced(list("happenings.json", HAPPENINGS, "happenings-pages", drawHappenings), 1000),
];

function live(on, text) {
  if (byId("live").textContent !== text) byId("live").textContent = text;
  byId("live").classList.toggle("on", on);
}

/** Shows that the connection is lost. Errors other than failed fetches are also logged to the console. */
function lost(error) {
  if (error instanceof Outdated) return;
  state.isLost = true;
  drawClocked();
  if (error instanceof Error && error.name !== "TimeoutError" && !(error instanceof TypeError && error.message.includes("fetch"))) console.error(error);
}

let events = null, heardAt = serverNow();

function loadAll() {
  for (const part of state.summary ? parts : parts.slice(0, 1)) part(); // The first summary loads the other parts.
}

/** Subscribes to changes only while the tab is visible, because browsers allow six connections per server across all tabs. */
function follow() {
  const isStalled = serverNow() - heardAt > 2 * SILENCE; // A dead tunnel may never close the connection.
  if (document.hidden || isStalled) {
    events?.close();
    events = null;
  }
  if (document.hidden) {
    state.listeningFrom = serverNow();
  } else if (!events || events.readyState === EventSource.CLOSED) { // Any status but 200, such as a proxy's 502, closes it permanently.
    events = new EventSource("events");
    heardAt = serverNow();
    events.onmessage = () => { heardAt = serverNow(); loadAll(); };
    events.addEventListener("heartbeat", ({ data }) => {
      heardAt = serverNow();
      if (!state.isLost && Number(data) === state.summary?.version) markCurrent();
      else loadAll();
    });
    events.onerror = (error) => { events.close(); lost(error); }; // `follow` retries sooner than the browser would.
  }
}

follow();
document.addEventListener("visibilitychange", () => { state.listeningFrom = serverNow(); follow(); drawClocked(); });
setInterval(() => { follow(); drawClocked(); }, 1000);
new ResizeObserver(() => { redraw(); if (state.curves) drawTimes(state.curves.times); }).observe(byId("curves"));
