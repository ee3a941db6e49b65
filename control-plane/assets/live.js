// Keeps the page up to date. The member renders the HTML and streams it; this script inserts it, keeps the clocks
// running, shows when the connection is lost, and copies commands.

/** The member sends at least a heartbeat every 10 s. */
const SILENCE_MS = 25_000;
const RETRY_MS = 2_000;
/** Shortest time between two announcements to a screen reader. */
const ANNOUNCE_MS = 5_000;
const COPIED_MS = 1_500;
const UNITS = [[86_400, "d"], [3_600, "h"], [60, "min"]];
const SKEW_S = 10;

const live = document.getElementById("live");
const link = document.getElementById("link");
const linkText = document.getElementById("link-text");
const lost = document.getElementById("lost");
const news = document.getElementById("news");

let source;
let heardAt = Date.now();
let triedAt = 0;
let announcedAt = 0;

function show(state, symbol, text) {
  link.dataset.state = state;
  link.firstElementChild.textContent = symbol;
  linkText.textContent = text;
}

function heard() {
  heardAt = Date.now();
  if (link.dataset.state === "live") return;
  lost.hidden = true;
  show("live", "●", "live");
}

function fell() {
  if (link.dataset.state === "lost") return;
  show("lost", "✖", "connection lost");
  const at = new Date(heardAt).toLocaleTimeString();
  lost.textContent = `Connection lost. This page shows the state of ${at} and may be out of date. Reconnecting …`;
  lost.hidden = false;
}

function disconnect() {
  source?.close();
  source = undefined;
}

function connect() {
  disconnect();
  triedAt = Date.now();
  // A browser opens six connections to a host. Of hidden tabs, only the first page keeps one: its title names problems.
  if (document.hidden && location.pathname !== "/") return;
  const address = new URL(location.href);
  address.searchParams.set("live", "");
  source = new EventSource(address);
  source.addEventListener("open", heard);
  source.addEventListener("heartbeat", heard);
  source.addEventListener("fragment", (event) => {
    heard();
    swap(event.data);
  });
  source.addEventListener("error", () => {
    fell();
    // The browser reconnects by itself, unless the response was not an event stream.
    if (source?.readyState === EventSource.CLOSED) setTimeout(connect, RETRY_MS);
  });
}

function swap(html) {
  const next = new DOMParser().parseFromString(html, "text/html").getElementById("live");
  if (!next) return;
  if (next.dataset.edition !== live.dataset.edition) {
    // The member was upgraded: this script and the style may not fit its markup.
    location.reload();
    return;
  }
  morph(live, next);
  document.title = `${live.dataset.title} · kctl`;
  tick();
}

/** Makes `old` equal to `next`. Changes only what differs, to keep focus, scroll position and opened details. */
function morph(old, next) {
  if (old.isEqualNode(next)) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.nodeValue = next.nodeValue;
    return;
  }
  // Keep what the user opened or closed, until the member changes its own default.
  if (old.dataset.open !== next.dataset.open) old.open = next.open;
  for (const { name } of [...old.attributes]) {
    if (!next.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  morphChildren(old, next);
}

const keyOf = (node) => node.dataset?.key;

function morphChildren(old, next) {
  const keyed = new Map();
  for (const child of old.children) if (keyOf(child)) keyed.set(keyOf(child), child);
  let place = old.firstChild;
  for (const wanted of [...next.childNodes]) {
    const key = keyOf(wanted);
    const fits = (node) => node.nodeName === wanted.nodeName && keyOf(node) === key;
    let found = key ? keyed.get(key) : place;
    if (found && !fits(found)) found = undefined;
    if (!found) {
      old.insertBefore(wanted, place);
      continue;
    }
    if (found === place) place = place.nextSibling;
    else old.insertBefore(found, place);
    morph(found, wanted);
  }
  while (place) {
    const rest = place.nextSibling;
    place.remove();
    place = rest;
  }
}

function elapsed(since) {
  const seconds = Math.max(0, Math.floor((Date.now() - since) / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} m ${String(seconds % 60).padStart(2, "0")} s`;
  return `${Math.floor(seconds / 3600)} h ${String(Math.floor(seconds / 60) % 60).padStart(2, "0")} m`;
}

/** E.g. "3 min ago" or "in 2 d". The clocks of member and browser may differ by some seconds. */
function relative(at) {
  const seconds = (Date.now() - at) / 1000;
  const [length, unit] = UNITS.find(([length]) => Math.abs(seconds) >= length) ?? [];
  if (!unit) return seconds < -SKEW_S ? "in less than 1 min" : "just now";
  const span = `${Math.floor(Math.abs(seconds) / length)} ${unit}`;
  return seconds < 0 ? `in ${span}` : `${span} ago`;
}

function tick() {
  for (const time of live.querySelectorAll("time:not([data-elapsed] *, .log *, .axis *)")) {
    const text = relative(Date.parse(time.dateTime));
    if (time.textContent !== text) time.textContent = text;
  }
  for (const clock of live.querySelectorAll("[data-elapsed]")) {
    // The member sends "since" and a point in time.
    const [word, time] = clock.childNodes;
    word.nodeValue = "for ";
    time.textContent = elapsed(Date.parse(time.dateTime));
  }
}

function watch() {
  tick();
  const now = Date.now();
  if (source && now - Math.max(heardAt, triedAt) > SILENCE_MS) {
    fell();
    connect();
  }
  if (now - announcedAt > ANNOUNCE_MS && news.textContent !== live.dataset.news) {
    announcedAt = now;
    news.textContent = live.dataset.news;
  }
}

async function copy(button) {
  const command = button.previousElementSibling;
  try {
    await navigator.clipboard.writeText(command.textContent);
    button.textContent = "Copied";
  } catch {
    // Browsers keep the clipboard from pages without encryption.
    getSelection().selectAllChildren(command);
    button.textContent = "Selected";
  }
  setTimeout(() => (button.textContent = "Copy"), COPIED_MS);
}

document.documentElement.classList.add("scripted");
document.addEventListener("click", ({ target }) => {
  if (target.matches(".copy")) copy(target);
});
// A second click on a confirmation would be answered that the change is already made.
document.querySelector(".confirm")?.addEventListener("submit", ({ submitter }) => (submitter.disabled = true));
addEventListener("pageshow", () => document.querySelector(".confirm button")?.removeAttribute("disabled"));

// Previews and differences do not change.
if (link) {
  show("connecting", "◌", "connecting");
  news.textContent = live.dataset.news;
  tick();
  setInterval(watch, 1_000);
  connect();
  document.addEventListener("visibilitychange", connect);
  addEventListener("pagehide", disconnect);
  addEventListener("pageshow", ({ persisted }) => persisted && connect());
}
