// Keeps a page that the server has rendered up to date, by replacing the content when it has changed.
const INTERVAL_MS = 3000;
let shown = document.getElementById("content").cloneNode(true);

async function refresh() {
  try {
    if (document.hidden) return;
    const response = await fetch(location.pathname);
    if (!response.ok) throw new Error(response.statusText);
    const content = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("content");
    if (!content.isEqualNode(shown)) {
      shown = content.cloneNode(true);
      document.getElementById("content").replaceWith(content);
    }
    document.getElementById("trouble").hidden = true;
  } catch {
    document.getElementById("trouble").hidden = false;
  } finally {
    setTimeout(refresh, INTERVAL_MS);
  }
}

setTimeout(refresh, INTERVAL_MS);
