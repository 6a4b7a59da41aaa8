// DOM and formatting helpers. Data from members or the chain is inserted only as text or attribute values, never as markup.

const SVG = "http://www.w3.org/2000/svg";

function made(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...children.flat(Infinity).filter((each) => each !== null && each !== undefined && each !== false));
  return element;
}

export const el = (tag, attributes, ...children) => made(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) => made(document.createElementNS(SVG, tag), attributes, children);
/** Creates a colored badge. The leading space separates it in screen readers and in copied text. */
export const tag = (kind, text) => [" ", el("span", { class: `tag ${kind}` }, text)];
export const byId = (id) => document.getElementById(id);

const shown = new WeakMap();

/** Replaces the children of `node` with `draw()` if `from` has changed. Focus stays on the element with the same data-key. */
export function fill(node, from, draw) {
  const state = JSON.stringify(from);
  if (shown.get(node) === state) return;
  shown.set(node, state);
  const key = node.contains(document.activeElement) ? document.activeElement.dataset.key : undefined;
  keepScroll(node, () => node.replaceChildren(...[draw()].flat(Infinity).filter(Boolean)));
  if (key !== undefined) node.querySelector(`[data-key="${CSS.escape(key)}"]`)?.focus({ preventScroll: true });
  tick();
}

/** Calls `replace`, and then scrolls each table in `node` to where its predecessor was. */
export function keepScroll(node, replace) {
  const positions = [...node.querySelectorAll(".scroll")].map((each) => ({ left: each.scrollLeft, top: each.scrollTop }));
  replace();
  node.querySelectorAll(".scroll").forEach((each, i) => each.scrollTo(positions[i] ?? {}));
}

// ---- Text formatting

export const nameOf = (who) => who.name ?? `${who.id.slice(0, 6)}…${who.id.slice(-4)}`;
const figures = new Intl.NumberFormat("en", { maximumSignificantDigits: 4 });
export const figure = (value) => (value === null || value === undefined ? "–" : figures.format(value).replace("-", "−"));
export const whole = (value) => new Intl.NumberFormat("en").format(value);
export const capital = (text) => text.slice(0, 1).toUpperCase() + text.slice(1);
export const several = (count, one, more = `${one}s`) => `${whole(count)} ${count === 1 ? one : more}`;
export const listed = (words) => new Intl.ListFormat("en", { type: "conjunction" }).format(words);

export function bytes(count) {
  for (const [unit, size] of [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]]) if (count >= size) return `${figures.format(Number((count / size).toPrecision(3)))} ${unit}`;
  return `${count} bytes`;
}

export function duration(seconds) {
  if (seconds >= 172800) return `${Math.round(seconds / 86400)} days`;
  if (seconds >= 7200) return `${Math.round(seconds / 3600)} h`;
  if (seconds >= 120) return `${Math.round(seconds / 60)} min`;
  return seconds < 1 ? "under 1 s" : `${Math.round(seconds)} s`;
}

/** Seconds by which the server's clock is ahead. The page uses it, because the browser's clock may differ from the chain's. */
let ahead = 0;
export const setNow = (now) => { ahead = now - Date.now() / 1000; };
export const serverNow = () => Date.now() / 1000 + ahead;

/** The time at which the figures were last known to be current, or null while they are. All timers stop there. */
let stoppedAt = null;
export const stopClock = (at) => { stoppedAt = at; };
export const isStale = () => stoppedAt !== null;
export const now = () => stoppedAt ?? serverNow();

/** Formats a Unix time as a time of day, with the date unless that is today. */
export function clock(at) {
  const date = new Date(at * 1000);
  return date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString() : date.toLocaleString();
}

/** Creates a relative time that `tick` keeps up to date. `as` is "ago" for "5 s ago", or "for" for "5 s". */
export function since(at, as = "ago") {
  if (!at) return el("span", {}, "–");
  return el("time", { datetime: new Date(at * 1000).toISOString(), title: new Date(at * 1000).toLocaleString(), "data-at": at, "data-as": as });
}

function said(at, as) {
  const date = new Date(at * 1000);
  const passed = now() - at;
  if (as === "for") return duration(passed);
  if (isStale()) return `at ${clock(at)}`;
  if (passed < 5) return "just now";
  return passed < 86400 ? `${duration(passed)} ago` : date.toLocaleDateString(undefined, { day: "numeric", month: "short" });
}

export function tick() {
  for (const each of document.querySelectorAll("time[data-at]")) {
    const text = said(Number(each.dataset.at), each.dataset.as);
    if (each.textContent !== text) each.textContent = text;
  }
}
