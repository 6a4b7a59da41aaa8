// Renders each section of the dashboard from the swarm's summary.

import { byId, bytes, capital, clock, duration, el, figure, fill, isStale, listed, nameOf, now, several, since, tag, whole } from "./dom.js";
import { cid } from "./lineage.js";

const PHASES = { collecting: "Training", merging: "Merging", stopped: "Finished" };

/** Builds a notice from a message and a list of hints. */
function notice([said, ...mends]) {
  const marked = (text) => text.split("`").map((part, i) => (i % 2 ? el("code", {}, part) : part));
  return [el("strong", {}, said), mends.length ? el("ul", {}, mends.map((text) => el("li", {}, marked(text)))) : null];
}

function showNotice(id, texts) {
  byId(id).hidden = !texts;
  fill(byId(id), texts, () => (texts ? notice(texts) : []));
}

const firstFew = (names) => listed(names.length > 5 ? [...names.slice(0, 5), `${names.length - 5} more`] : names);
const isPausing = (round) => round.phase === "collecting" && !round.submitted && now() < round.trains_from;

export function drawSilence(isSilent) {
  showNotice("silent", !isSilent ? null : [`The dashboard does not answer. This page is as of ${clock(now())}.`, "Check that `swarmp2p dashboard` is running, and your connection to it. The page then continues by itself."]);
}

const NODE_STATES = {
  stopped: ["Your peer is not running.", "Start it with `swarmp2p run`, or start the program that contains it."],
  inactive: ["Your node is running, but its peer is not active.", "It may still be starting. Otherwise, its log says why."],
  unresponsive: ["Your peer does not respond.", "Check whether its process is suspended or its machine is overloaded, or restart it."],
};

/** Returns the notice that says why the local peer does not take part, or null. */
export function peerProblem({ own, ended }) {
  if (!own) return null;
  if (own.running) return own.problems.length ? ["Your peer is not taking part.", ...own.problems] : null;
  const [said, hint] = NODE_STATES[own.node_state] ?? NODE_STATES.stopped;
  return ended ? null : [own.time ? `${said} Its last status is from ${clock(own.time)}.` : said, hint];
}

export function drawHead(summary) {
  const { swarm, round } = summary;
  byId("experiment").textContent = swarm.experiment ? ` · experiment ${swarm.experiment}` : "";
  showNotice("peer", summary.own?.running && summary.own.unreached.length ? null : peerProblem(summary));
  const absent = (summary.members ?? []).filter((each) => each.absence && each.link !== "self");
  byId("absent").hidden = !absent.length;
  byId("absent").textContent = `Absent: ${firstFew(absent.map((each) => `${nameOf(each)} (${each.absence})`))}.`;
  if (!round) for (const id of ["waiting", "unreached"]) byId(id).hidden = true;
  byId("name").textContent = swarm.name;
  document.title = round ? `${swarm.name}: round ${round.training_round}` : swarm.name;
  byId("purpose").textContent = swarm.purpose;
  const phase = byId("phase");
  phase.hidden = !round;
  byId("all").hidden = !round;
  byId("reading").hidden = Boolean(round || summary.trouble || !summary.founded);
  if (!summary.founded) { phase.hidden = false; phase.textContent = "Being created"; phase.className = "pill"; }
  const notices = [...summary.notices, ...(summary.shortfalls ?? []).map((text) => [text])];
  fill(byId("notices"), notices, () => notices.map((each) => el("div", { class: "notice" }, notice(each))));
  const trouble = byId("trouble");
  trouble.hidden = !summary.trouble;
  trouble.textContent = summary.trouble ? `${round ? `Cannot read the blockchain. This page is as of ${clock(summary.read_at)}.` : "Cannot read the blockchain yet."} ${summary.trouble}` : "";
  byId("doubt").hidden = !swarm.doubt;
  byId("doubt").textContent = swarm.doubt;
  byId("contract").textContent = !summary.founded ? "" : `Contract ${swarm.contract} on chain ${swarm.chain}. Model size: ${bytes(swarm.size)}. Aggregation rule: ${swarm.rule}. Tolerates ${several(swarm.colluders, "colluding member")}.`;
}

export function drawEnd(summary, curves) {
  const card = byId("ended");
  card.hidden = !summary.ended;
  if (!summary.ended) return;
  byId("ended-title").textContent = summary.ended.explanation ?? "The swarm has stopped.";
  const { metric } = summary.swarm, found = curves?.swarm[curves.rounds.indexOf(summary.best_round)];
  fill(byId("ended-text"), [summary.ended, summary.best, summary.best_round, summary.best_note, summary.total_rounds, found], () => [
    `${several(summary.total_rounds, "round")} completed. The ${summary.is_best_judged ? "best" : "latest"} model is `, summary.best_round ? `from round ${summary.best_round}` : summary.best_round === null ? "from an earlier contract" : "the initial model", found === undefined || found === null ? "" : `, with ${metric.name} ${inWords(metric, found)}`, ". Training stopped ", since(summary.ended.at), ".", summary.best_note ? ` ${summary.best_note}` : ""]);
}

/** Formats a metric value. Accuracy is shown as a percentage. */
const inWords = (metric, value) => (metric.name === "accuracy" && value >= 0 && value <= 1 && value !== null ? `${figure(100 * value)}%` : figure(value));

function tile(title, big, small, ...more) {
  return el("div", {}, el("dt", {}, title), el("dd", { class: "big" }, big), ...more, el("dd", { class: "quiet" }, small));
}

/** Compares the latest metric with the first one, or with the viewer's local-only baseline if there is one. The baseline was
 * measured on the viewer's data, so it is compared with `own`, the local member's metric. */
function compared(metric, curves, own, score) {
  if (metric.only_votes) return "the blockchain records only votes";
  if (!score || !curves?.rounds.length) return score ? "" : "no reports yet";
  const alone = metric.alone !== null, here = alone && own !== undefined;
  const before = alone ? metric.alone : curves.swarm[0], now = here ? own : score.value, better = metric.maximize ? now - before : before - now;
  if (!alone && curves.rounds.length < 2) return "";
  const gap = inWords(metric, score.value).endsWith("%") ? `${figure(100 * Math.abs(better))} points` : figure(Math.abs(better));
  return [el("span", { class: better >= 0 ? "up" : "down" }, `${better >= 0 ? "▲ better" : "▼ worse"} by ${gap}`), alone ? ` than your local model${here ? ", on your data" : ""}` : ` since round ${curves.rounds[0]}`];
}

export function drawFigures(summary, curves) {
  const { metric } = summary.swarm, trainers = summary.members.filter((each) => each.doing !== "gone" && !each.is_observer);
  const active = trainers.filter((each) => each.status === "active" && !each.absence).length, { score } = summary;
  const left = Math.max(0, summary.max_total_rounds - summary.total_rounds), pace = isStale() ? 0 : summary.seconds_per_round;
  const basis = score && el("dd", { class: "quiet" }, score.training_round ? `round ${score.training_round}` : "initial model", score.without.length ? `, without ${firstFew(score.without)}` : "");
  const seconds = summary.seconds, both = (seconds.collecting ?? 0) + (seconds.merging ?? 0);
  const last = score?.value, own = summary.members.find((each) => each.link === "self")?.metric?.value;
  const change = compared(metric, curves, own, score), here = summary.own?.metrics[metric.name];
  fill(byId("figures"), [summary.ended, summary.fit_stage, summary.total_rounds, summary.max_total_rounds, active, trainers.length, seconds, pace, score, own, here, summary.own?.running, summary.swarm, curves?.rounds.at(-1), curves?.swarm[0]], () => [
    metric.only_votes && here !== undefined ? tile(`${capital(metric.name)} on your data`, inWords(metric, here), !summary.own.running && !summary.ended ? "when your peer last ran" : metric.alone === null ? "for the latest global model" : `your local model: ${inWords(metric, metric.alone)}`)
      : tile(`${capital(metric.name)} of the swarm`, inWords(metric, last), change, basis),
    summary.fit_stage ? tile("Rounds completed", whole(summary.total_rounds), `stage: ${summary.fit_stage}`) :
    summary.max_total_rounds === 2 ** 32 - 1 ? tile("Rounds completed", whole(summary.total_rounds), summary.ended ? "finished" : "until the members stop") :
    tile("Rounds completed", [whole(summary.total_rounds), el("small", {}, ` of ${whole(summary.max_total_rounds)}`)], summary.ended ? "finished" : `${several(left, "round")} to go${pace >= 1 ? `, about ${duration(pace * left)}` : ""}`, el("dd", {}, el("progress", { max: summary.max_total_rounds, value: summary.total_rounds, "aria-label": "Rounds completed" }))),
    tile("Active members", [whole(active), el("small", {}, ` of ${whole(trainers.length)}`)], summary.ended ? "at the end" : "rounds wait for active members"),
    tile("Round duration", both ? duration(both) : seconds.collecting === null ? "–" : "under 1 s", seconds.collecting === null ? "no completed rounds yet" : `${duration(seconds.collecting)} training, ${duration(seconds.merging)} merging${summary.swarm.every ? `, then a pause of ${duration(summary.swarm.every)}` : ""}`),
  ]);
  const origin = summary.best_round ? `round ${summary.best_round}` : summary.best_round === null ? "from an earlier contract" : "untrained";
  fill(byId("best"), [summary.best, origin, summary.is_best_judged], () => [el("strong", {}, `${summary.is_best_judged ? "Best" : "Latest"} model`), ` (${origin}): `, cid(summary.best.cid, summary.best.cid)]);
}

/** Returns whether the round has been open much longer than usual, in which case it is shown as waiting rather than training. */
const isLate = ({ round, seconds }) => round.phase === "collecting" && seconds.collecting !== null && now() - round.trains_from > Math.max(2, 2 * seconds.collecting);

const STEPS = [["collecting", "Members train locally"], ["merging", "Updates are merged"], ["next", "Members load the new global model"]];

const roundName = (round) => (round.training_round === 1 ? "The first round" : `Round ${round.training_round}`);

/** Seconds after which a late round triggers a notice. */
const LONG = 10;

/** Shows a notice at the top that names the members the swarm is waiting for, unless the wait is normal. */
function drawWaiting(summary) {
  const { round } = summary, wait = round.wait, waited = now() - (round.sealed_at || round.trains_from) > LONG;
  const isOverdue = wait && waited && (wait.is_problem || (wait.members.length && isLate(summary)));
  const absent = round.founders_to_join.length === round.not_joined ? listed(round.founders_to_join) : several(round.not_joined, "more member");
  const said = round.not_joined && round.unused_tickets.length ? [`${roundName(round)} is waiting for ${round.missing_members}.`, "Each holder must join with its ticket. Partners run `swarmp2p accept` and then `swarmp2p run`."]
    : round.not_joined ? [`${roundName(round)} is waiting for ${absent} to join.`, "Partners with a ticket run `swarmp2p accept` and then `swarmp2p run`. Partners with an invitation file run `swarmp2p join`."]
    : isOverdue ? [`Round ${round.training_round} is waiting for ${wait.text}.`, "Each of these members must keep `swarmp2p run` running. They can run `swarmp2p check` to diagnose problems.",
      round.phase === "collecting" && round.number > 1 && round.submitted >= round.threshold ? "Enough updates have arrived for the round to continue without these members." : "Aggregation is paused until then, and no progress is lost."] : null;
  if (said && wait?.hint) said.push(wait.hint);
  const isUnknown = isStale() && round.phase !== "stopped";
  showNotice("waiting", isUnknown ? null : said);
  const isWaiting = round.phase === "collecting" && (said || (summary.own?.running ? summary.own.unreached.length : summary.notices.length));
  byId("phase").textContent = isUnknown ? "Unknown" : isWaiting ? "Waiting" : isPausing(round) ? "Pausing" : PHASES[round.phase];
  byId("phase").className = `pill ${isUnknown ? "unknown" : round.phase}`;
}

export function drawRound(summary) {
  const { round } = summary, people = new Map(summary.members.map((each) => [each.id, each]));
  const named = (ids) => { const names = ids.slice(0, 5).map((id) => (people.has(id) ? nameOf(people.get(id)) : `${id.slice(0, 6)}…${id.slice(-4)}`)); return listed(ids.length > 5 ? [...names, `${ids.length - 5} more`] : names); };
  byId("round").hidden = Boolean(summary.ended);
  byId("round-title").textContent = `Round ${round.training_round}`;
  drawWaiting(summary);
  const pausing = isPausing(round), at = pausing ? -1 : round.phase === "merging" ? 1 : 0;
  fill(byId("steps"), [at], () => STEPS.map(([, text], i) => el("li", { class: i < at ? "done" : null, "aria-current": i === at ? "step" : null }, text)));
  fill(byId("round-text"), [pausing && duration(round.trains_from - now()), round.training_round, round.phase, round.submitted, round.waits_for, round.wait?.text, round.not_joined, round.opened_at, round.sealed_at, round.last_update_at], () => {
    const reason = round.wait ? ` Waiting for ${round.wait.text}.` : "";
    if (round.phase === "merging") return [`${several(round.submitted, "update")} received. Merging for `, since(round.sealed_at, "for"), `.${reason}`];
    if (round.not_joined) return `${roundName(round)} is waiting for ${several(round.not_joined, "member")} who ${round.not_joined === 1 ? "has" : "have"} not joined yet.`;
    if (pausing) return `The members pause between rounds. Training starts in ${duration(round.trains_from - now())}.`;
    return [`${round.submitted} of ${round.submitted + round.waits_for.length} updates received in `, since(round.trains_from, "for"), round.last_update_at ? ["; the last update arrived ", since(round.last_update_at)] : null, `.${reason}`];
  });
  fill(byId("slices"), [round.slices, summary.members.map(nameOf)], () => round.slices.slice(0, 16).map((each) =>
    el("li", { class: each.done.length >= each.by.length ? "done" : null }, `Slice ${each.slice + 1}: `, named(each.by.filter(Boolean)), each.done.length ? ` (done by ${named(each.done)})` : "")));
}

const DOING = { submitted: "submitted", merging: "submitted", waited: "training", resting: "not required", gone: "" };
const LINKS = { self: "this machine", connected: "connected", missing: "not connected" };

export function drawMembers(summary, first, count) {
  const shown = summary.members.slice(first, first + count), { round } = summary, late = isLate(summary), pausing = isPausing(round);
  fill(byId("members-rows"), [late, pausing, shown, round.opened_at, round.phase], () => shown.map((each) => {
    const doing = round.phase === "stopped" && each.doing === "resting" ? "finished" : each.doing === "gone" ? each.status : each.doing === "waited" && pausing ? "pausing" : each.doing === "waited" && (late || each.absence) ? "pending" : DOING[each.doing];
    const time = each.doing === "waited" ? !pausing && [" for ", since(round.trains_from, "for")] : each.submitted_at && each.doing !== "resting" ? [" ", since(each.submitted_at)] : null;
    return el("tr", { class: each.doing },
      el("td", {}, el("span", { class: "who", title: each.id }, nameOf(each)), each.is_observer ? tag("", "observer") : each.status === "idle" && tag("out", "idle"), each.status === "expired" && tag("out", "expired"), each.link && tag(each.link === "missing" ? "out" : "", LINKS[each.link]), el("span", { class: "quiet" }, each.weight ? several(each.weight, "sample") : each.doing === "gone" ? "" : "no updates submitted yet", el("span", { class: "slim" }, `${each.weight ? ", " : ""}${whole(each.merged)} merged`)), ...[each.shares, each.role].filter(Boolean).map((text) => el("span", { class: "quiet" }, text))),
      el("td", {}, el("span", { class: `doing ${each.doing}` }, doing), time && el("span", { class: "quiet" }, time)),
      el("td", { class: "number" }, figure(each.metric?.value), each.metric && el("span", { class: "quiet" }, each.metric.training_round === null ? "initial model" : `round ${each.metric.training_round}`)),
      el("td", { class: "number roomy" }, whole(each.merged), el("span", { class: "quiet" }, `of ${whole(each.possible_merges)}`)));
  }));
}

/** Explains why the local peer cannot reach any member: the attempts it made, followed by hints. */
function drawUnreached([tried, ...mends]) {
  byId("unreached").hidden = !tried;
  fill(byId("unreached"), [tried, mends], () => notice([tried, ...mends]));
}

export function drawDevices(devices) {
  byId("devices").hidden = !devices?.count;
  if (!devices?.count) return;
  const group = (title, key) => {
    const names = devices[`${key}_names`], others = devices[key] - names.length;
    return names.length ? [title, listed(others ? [...names, `${whole(others)} more`] : names)] : null;
  };
  const gateways = Object.entries(devices.gateways);
  fill(byId("devices-facts"), devices, () => [
    ["Heard", `${whole(devices.heard)} of ${whole(devices.count)}`],
    ["In the last day", whole(devices.heard_last_day)],
    ["In the last hour", whole(devices.heard_last_hour)],
    ["Latest check-in", since(devices.last_heard)],
    group("Clipped", "clipped"),
    group("Silent for a day", "silent"),
    group("Not heard yet", "unheard"),
    gateways.length > 1 ? ["Gateways", gateways.map(([name, count]) => `${whole(count)} at ${name}`).join(", ")] : null,
  ].filter(Boolean).map(([title, value]) => [el("dt", {}, title), el("dd", {}, value)]));
}

export function drawOwn({ own, members, swarm }) {
  byId("own").hidden = !own;
  const named = (text) => text?.replace(/\b0x[0-9a-f]{40}\b/g, (id) => nameOf(members.find((each) => each.id === id || each.key === id) ?? { id }));
  drawUnreached(own?.running ? own.unreached.map(named) : []);
  if (!own) return;
  const facts = [
    ["State", own.running ? (own.doing.length ? own.doing.join(", ") : "waiting") : `not running${own.time ? `, figures as of ${clock(own.time)}` : ""}`],
    own.running && own.interval ? ["Trained", `${whole(own.trained)} of ${several(own.interval, "batch", "batches")}`] : null,
    ...Object.entries(own.metrics).map(([name, value]) => [capital(name), figure(value)]),
    own.privacy ? ["Privacy", `ε ${figure(own.privacy.epsilon)} of ${figure(own.privacy.budget)} spent${own.privacy.data ? ` on ${own.privacy.data}` : ""}`] : null,
    own.running ? ["Connections", `${several(own.connected.length, "member")} connected`] : null,
    ["Received", bytes(own.received)],
    ["Sent", bytes(own.sent)],
    ["Relayed for others", bytes(own.relayed)],
    ...(own.running ? own.trying.map((each) => ["Unreachable", named(each)]) : []),
    own.trouble ? ["Error", named(own.trouble)] : null,
    own.balance !== null && !(swarm.play_money && Number(own.balance) >= 1e17) ? ["Balance for fees", `${figure(Number(own.balance) / 1e18)} ETH${swarm.play_money ? " (test currency)" : ""}`] : null,
  ].filter(Boolean);
  fill(byId("own-facts"), facts, () => facts.map(([name, value]) => [el("dt", {}, name), el("dd", {}, value)]));
}

/** Formats a rounded amount with its unit. The tooltip shows the exact amount. */
function amount(text) {
  const [number, ...unit] = text.split(" ");
  return el("span", { title: text }, [figure(Number(number)), ...unit].join(" "));
}

export function drawMoney(money) {
  byId("money").hidden = !money;
  if (!money) return;
  const taken = money.unsettled ? [", ", amount(money.unsettled), " of which is for rounds that are not settled yet"] : [];
  fill(byId("money-text"), [money.per_round, money.pool, money.unsettled], () => ["Each completed round pays ", amount(money.per_round), ". The reward pool holds ", amount(money.pool), ...taken, "."]);
  fill(byId("money-rows"), money.accounts, () => money.accounts.map((each) =>
    el("tr", {}, el("td", {}, el("span", { class: "who", title: each.id }, nameOf(each)), each.slashed && tag("out", `lost ${each.slashed} of stake`)), el("td", { class: "number" }, amount(each.earned)), el("td", { class: "number" }, amount(each.owed)), el("td", { class: "number roomy" }, amount(each.stake)))));
}

export function drawSites(grids) {
  byId("sites").hidden = !grids.length;
  fill(byId("sites-grids"), grids, () => grids.map((grid, i) => [
    el("h3", {}, grid.title),
    el("div", { class: "scroll", tabindex: 0, role: "region", "aria-label": grid.title, "data-key": `table ${i}` }, el("table", { class: "by-site" },
      el("thead", {}, el("tr", {}, grid.head.map((name) => el("th", { scope: "col" }, name)))),
      el("tbody", {}, grid.rows.map(([[name, mark], ...cells]) => el("tr", {}, el("td", { class: "who" }, name, mark ? tag("best", mark) : null),
        cells.map(([text, small]) => el("td", {}, text, small ? [" ", el("span", { class: "quiet" }, small)] : null))))))),
    el("p", { class: "quiet" }, grid.note),
  ]));
}

const SAID = {
  joined: (who) => [who, " joined"],
  renewed: (who) => [who, " renewed its membership"],
  left: (who) => [who, " left"],
  idled: (who) => [who, " missed too many rounds, so rounds will not wait for it until it returns"],
  excluded: (who) => [who, " was excluded from the aggregation"],
  expelled: (who, each) => [who, each.slash ? " was expelled and lost its stake" : " was expelled"],
  acquitted: (who) => [who, " was acquitted"],
  rolled_back: (_, each) => [`The members rolled back to ${each.to_training_round ? `the model of round ${each.to_training_round}` : "the initial model"}`],
  reopened: (_, each) => [`The members reopened the swarm with ${each.to_training_round ? `the model of round ${each.to_training_round}` : "the initial model"}`],
  stopped: (_, each) => [each.explanation ?? "The swarm stopped"],
  aborted: () => ["The round ended without a merge"],
};

export function drawHappenings(page) {
  fill(byId("happenings-rows"), page, () => page.rows.length ? page.rows.map((each) =>
    el("li", {}, el("span", { class: "quiet" }, `Round ${each.training_round}`), el("span", {}, SAID[each.kind](each.who ? el("strong", {}, nameOf({ id: each.who, name: each.name })) : null, each), each.votes ? el("span", { class: "quiet" }, ` (${several(each.votes, "vote")})`) : null, el("span", { class: "quiet" }, " ", since(each.at))))) : el("li", {}, el("span", { class: "quiet" }, "No events yet.")));
}
