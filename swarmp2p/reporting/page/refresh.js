// Keeps a page that the server has rendered up to date, by replacing the content when it has changed.
import { clock, keepScroll } from "./dom.js";

const INTERVAL_MS = 3000, SILENCE_MS = 8000, TIMEOUT_MS = 60000;
const trouble = document.getElementById("trouble");
let currentAt = Date.now();
let shown = document.getElementById("content").cloneNode(true);

function warn() {
  trouble.textContent = `The dashboard does not answer. This page is as of ${clock(currentAt / 1000)}.`;
  trouble.hidden = false;
}

async function refresh() {
  const silence = setTimeout(warn, SILENCE_MS);
  try {
    if (document.hidden) return;
    const response = await fetch(location.pathname, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(response.statusText);
    const content = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("content");
    if (!content.isEqualNode(shown)) {
      shown = content.cloneNode(true);
      keepScroll(document.body, () => document.getElementById("content").replaceWith(content));
    }
    currentAt = Date.now();
    trouble.hidden = true;
  } catch {
    warn();
  } finally {
    clearTimeout(silence);
    setTimeout(refresh, INTERVAL_MS);
  }
}

setTimeout(refresh, INTERVAL_MS);
