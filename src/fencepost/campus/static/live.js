// Changes an open page in place once the poll has found it outdated. It continues board.js.
"use strict";

const pulse = document.getElementById("pulse");
const news = document.getElementById("news");
const seatNotices = document.getElementById("seat-notices");
const fold = seatNotices?.querySelector("details");
const allNotices = () => all("#seat-notices .notice");

// -- Fetching the page again.

const UPDATE_TIMEOUT_MS = 8000;
let update = null; // The AbortController of the update in progress.

// Return the current page, with as many cards as the reader has loaded, and with those that it shows.
async function fetchCurrent(signal) {
  const url = new URL(pulse.dataset.source, location.href);
  url.searchParams.set("pages", loads + 1);
  for (const card of all("#feed > .card")) url.searchParams.append("shown", card.id.replace("activity-", ""));
  const reply = await fetch(url, { headers: { "HX-Request": "true" }, signal });
  if (reply.status === 404) location.reload(); // That page says that the activity was deleted.
  if (!reply.ok) throw new Error(`${url} has status ${reply.status}`);
  return new DOMParser().parseFromString(await reply.text(), "text/html");
}

on("outdated", async () => {
  if (update || document.querySelector(".htmx-request:not(#pulse)")) return;
  update = new AbortController();
  const signal = AbortSignal.any([update.signal, AbortSignal.timeout(UPDATE_TIMEOUT_MS)]);
  const page = await fetchCurrent(signal).catch(() => null);
  update = null;
  // A page that lacks a part has no version. The next poll tries again, as it does after an error.
  if (!signal.aborted && page?.getElementById("pulse")?.dataset.version) showPage(page);
});

// An update would predate a click or "Load more".
on("htmx:beforeRequest", (event) => {
  if (event.target !== pulse) update?.abort();
  else if (update) event.preventDefault();
});

// -- Changing the open page.

function showPage(page) {
  const restoreFocus = noteFocus();
  const restoreScroll = noteScroll();
  const knownNotices = new Set(allNotices());
  // Once there are several notices, the reader folds and unfolds them.
  if (knownNotices.size < 2 && !fold.contains(document.activeElement)) fold.open = page.getElementById(fold.id).open;
  for (const element of page.querySelectorAll("[autofocus]")) element.removeAttribute("autofocus");
  for (const part of all("[data-live]")) {
    morph(part, page.getElementById(part.id) ?? part.cloneNode(true));
    htmx.process(part);
  }
  Object.assign(pulse.dataset, page.getElementById("pulse").dataset);
  document.title = page.title;
  restoreFocus();
  restoreScroll();
  if (allNotices().some((notice) => !knownNotices.has(notice))) news.hidden = false;
  hideNewsIfInView();
  restoreScroll(); // The link to the notices takes space too.
  startCountdown();
}

// Nodes with one key stand for the same thing. A button never turns into one with another action.
const keyOf = (node) => node.id || `${node.nodeName} ${node.className} ${node.nodeName === "BUTTON" && node.value}`;
// data-keep marks what only the page's first request could know, such as the result of a form.
const isKept = (node) => node.dataset?.keep !== undefined;
const READERS_ATTRIBUTES = ["open", "tabindex"];

// Make a node look like `current`, and touch only what differs. Its focus and its selection survive,
// and a screen reader announces only the changes.
function morph(node, current) {
  if (!(node instanceof Element)) {
    if (node.data !== current.data) node.data = current.data;
    return;
  }
  if (isKept(node) || node.matches(".field")) return; // A field has what the reader is entering.
  if (node.matches(".like")) return showLike(node, current);
  for (const name of node.getAttributeNames()) {
    if (!current.hasAttribute(name) && !READERS_ATTRIBUTES.includes(name)) node.removeAttribute(name);
  }
  for (const { name, value } of current.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  morphChildren(node, current);
}

function morphChildren(parent, current) {
  const unmatched = [...parent.childNodes];
  const children = [...current.childNodes].map((child) => {
    const index = unmatched.findIndex((node) => keyOf(node) === keyOf(child));
    if (index < 0) return child;
    const [node] = unmatched.splice(index, 1);
    morph(node, child);
    return node;
  });
  for (const node of unmatched) {
    if (!isKept(node)) node.remove();
  }
  let place = parent.firstChild;
  for (const child of children) {
    // Rather move the white space between two elements than one of them.
    const canPass = (node) => unmatched.includes(node) || (child instanceof Element && node instanceof Text);
    while (canPass(place)) place = place.nextSibling;
    if (child === place) place = place.nextSibling;
    else parent.insertBefore(child, place);
  }
}

// If the focused control goes, its card or panel takes the focus, or else the one in that position.
function noteFocus() {
  const BLOCKS = ".card, .panel, #seat-notices";
  const focused = document.activeElement;
  const block = focused.closest(BLOCKS);
  const index = all(BLOCKS).indexOf(block);
  return () => {
    if (focused.isConnected && !focused.disabled) {
      if (focused !== document.activeElement) focused.focus({ preventScroll: true });
      return;
    }
    const heir = block?.isConnected ? block : (all(BLOCKS)[index] ?? all(".card, #seat-notices").at(-1));
    heir.tabIndex = -1;
    heir.focus({ preventScroll: true });
  };
}

// The focused element stays in its place on the screen if it is in view, or else the first card in
// view does. A browser would follow a card that has been rescheduled.
function noteScroll() {
  const startOf = (card) => card.querySelector(".date").dateTime;
  const placeOf = (element) => ({ element, box: element.getBoundingClientRect() });
  const isInView = ({ box }) => box.bottom > 0 && box.top < innerHeight;
  const cards = all(".feed > .card").map((card) => ({ ...placeOf(card), start: startOf(card) }));
  const inView = scrollY > 0 ? cards.filter(isInView) : [];
  const focused = placeOf(document.activeElement);
  const focus = focused.element !== document.body && isInView(focused) ? focused : null;
  return () => {
    const card = inView.find(({ element, start }) => element.isConnected && startOf(element) === start);
    // The focus comes last, so it wins. If it sticks to the screen, the card keeps its place too.
    for (const anchor of [card, focus]) {
      if (!anchor?.element.isConnected) continue;
      const shift = placeOf(anchor.element).box.top - anchor.box.top;
      if (shift) scrollBy({ top: shift, behavior: "instant" });
    }
  };
}

// -- Notices that arrive while the page is scrolled.

function hideNewsIfInView() {
  if (!news || news.hidden) return;
  if (!allNotices().length || seatNotices.getBoundingClientRect().top >= 0) news.hidden = true;
}
on("scroll", hideNewsIfInView);
news?.querySelector("a").addEventListener("click", () => (fold.open = true));
news?.querySelector("button").addEventListener("click", () => {
  news.hidden = true;
  const inView = all(".card, .panel").find((block) => block.getBoundingClientRect().bottom > 0);
  if (!inView) return;
  inView.tabIndex = -1;
  inView.focus({ preventScroll: true });
});

// A warning that appears must not cover the focus either.
const alerts = document.querySelector(".alerts");
if (alerts) {
  new ResizeObserver(() => {
    const focused = document.querySelector(":focus-visible:not(.alerts *)");
    const box = focused?.getBoundingClientRect();
    const covered = alerts.getBoundingClientRect();
    if (box?.top < covered.bottom && box.bottom > covered.top) focused.scrollIntoView({ block: "nearest" });
  }).observe(alerts);
}

// -- The countdown of a hold. It starts from the server's seconds, as the browser's clock may be wrong.

let countdown;
function startCountdown() {
  clearTimeout(countdown);
  const left = document.querySelector("[data-left]");
  if (!left) return;
  const end = Date.now() + left.dataset.left * 1000;
  const tick = () => {
    const seconds = Math.ceil((end - Date.now()) / 1000);
    if (seconds < 0) return htmx.trigger(pulse, "outdated");
    left.textContent = [seconds / 60, seconds % 60].map((n) => String(Math.floor(n)).padStart(2, "0")).join(":");
    countdown = setTimeout(tick, 1000);
  };
  tick();
}
startCountdown();
