// The lists that htmx keeps up to date: like buttons, the poll and "Load more".
"use strict";

const on = (name, listener) => document.addEventListener(name, listener);
const all = (selector) => [...document.querySelectorAll(selector)];
const PULSE_MAX = 200; // As in pulse.py.
const offline = document.getElementById("offline");
const notices = document.getElementById("notice");

// For each like form with unanswered clicks: their number, and the state that the last one chose.
const clicks = new Map();

// A like button is changed in place. Replacing it would drop its focus, its queue of clicks, and a
// click whose mouse button is still down. aria-disabled keeps the focus, unlike disabled.
function show(form, { pressed, seen, content }) {
  const heart = form.querySelector(".heart");
  const attributes = pressed
    ? { "aria-pressed": pressed, "data-state": null, "aria-disabled": null, title: null }
    : { "aria-pressed": null, "data-state": "unknown", "aria-disabled": "true", title: "Not known right now" };
  for (const [name, value] of Object.entries(attributes)) {
    if (value) heart.setAttribute(name, value);
    else heart.removeAttribute(name);
  }
  heart.disabled = false;
  heart.querySelectorAll("span").forEach((span, index) => (span.textContent = content[index] ?? span.textContent));
  form.elements.seen.value = seen;
  form.elements.liked.value = pressed === "true" ? "0" : "1";
  if (pressed === "true") form.parentElement.querySelector(".unsent")?.remove();
}

function showLike(form, current) {
  const heart = current.querySelector(".heart");
  show(form, {
    pressed: heart.getAttribute("aria-pressed"),
    seen: current.querySelector("[name=seen]").value,
    content: [...heart.querySelectorAll("span")].map((span) => span.textContent),
  });
}

on("htmx:oobBeforeSwap", ({ detail }) => {
  if (!detail.target.matches(".like")) return;
  detail.shouldSwap = false;
  showLike(detail.target, detail.fragment);
});

// Each button sends its clicks in order. This listener runs before that of htmx.
function onClick(event) {
  const form = event.target;
  if (!form.matches(".like[hx-post]")) return;
  const heart = form.querySelector(".heart");
  if (heart.dataset.state === "unknown") {
    event.preventDefault();
    return event.stopPropagation();
  }
  const before = clicks.get(form);
  const liked = before ? 1 - before.liked : Number(form.elements.liked.value);
  clicks.set(form, { liked, count: (before?.count ?? 0) + 1 });
  heart.dataset.wanted = liked;
  heart.classList.toggle("popped", liked === 1);
  notices.querySelector(".warning:not(#outage)")?.remove();
  delete notices.dataset.key; // An update must not bring back the note beside a heart.
  htmx.trigger("#pulse", "htmx:abort"); // Its reply would predate this click.
}
document.addEventListener("submit", onClick, true);

on("htmx:configRequest", ({ detail }) => {
  if (clicks.has(detail.elt)) detail.parameters.liked = clicks.get(detail.elt).liked;
  if (detail.elt.id !== "pulse") return;
  const cards = all("#feed > .card").slice(0, PULSE_MAX);
  detail.parameters.seen = cards.map((card) => card.querySelector("[name=seen]").value);
  detail.parameters.cards = cards.map((card) => card.dataset.version).join(".");
  detail.parameters.version = detail.elt.dataset.version;
  detail.parameters.pages = loads + 1;
  detail.parameters.complete = all(".more").length ? "" : "1";
});

on("htmx:afterRequest", ({ detail: { elt: form, xhr } }) => {
  const waiting = clicks.get(form);
  if (!waiting || xhr.status === 0) return;
  if (xhr.status === 401) form.submit(); // This shows sign-in, which leads back to the heart.
  answered(form);
});

function answered(form) {
  if (--clicks.get(form).count > 0) return;
  clicks.delete(form);
  delete form.querySelector(".heart").dataset.wanted;
}

// Without a response, a click may or may not have been applied. Show the button as unknown
// until the next poll.
function onNoResponse({ detail: { elt: form } }) {
  offline.hidden = false;
  if (!clicks.has(form)) return;
  const seen = form.elements.seen.value.split(".")[0] + ".x";
  show(form, { pressed: null, seen, content: [null, "?", ", likes not known right now"] });
  answered(form);
}
on("htmx:sendError", onNoResponse);
on("htmx:timeout", onNoResponse);
on("htmx:afterOnLoad", () => {
  offline.hidden = true;
  if (!document.querySelector("[data-state=unknown]")) document.getElementById("outage")?.remove();
});

// A hidden page does not poll, and catches up once it is visible again. Nor does a page poll while
// a click is unanswered.
on("htmx:beforeRequest", (event) => {
  const isBusy = [...clicks.keys()].some((form) => form.isConnected);
  if (event.target.id === "pulse" && (document.hidden || isBusy)) event.preventDefault();
});

// "Load more" passes the focus to the first new entry. A poll that repeats a notice leaves it
// alone, because its link may have the focus.
let continueAfter = null;
on("htmx:beforeSwap", ({ detail }) => {
  const { target } = detail;
  if (target === notices && notices.innerHTML.trim() === detail.serverResponse.trim()) detail.shouldSwap = false;
  if (target.matches(".more") && target.contains(document.activeElement)) continueAfter = { list: target.parentElement, index: target.parentElement.children.length - 1 };
});
on("htmx:afterSettle", () => {
  const { list, index } = continueAfter ?? {};
  continueAfter = null;
  (list?.children[index] ?? list?.lastElementChild)?.querySelector("a")?.focus({ preventScroll: true });
});

// An update keeps a card that has moved to a later page, so "Load more" must not repeat it.
on("htmx:beforeSwap", ({ detail }) => {
  if (!detail.target.matches(".more")) return;
  const { body } = new DOMParser().parseFromString(detail.serverResponse, "text/html");
  for (const card of body.querySelectorAll(".card")) {
    if (document.getElementById(card.id)) card.remove();
  }
  detail.serverResponse = body.innerHTML;
});

// The history entry keeps the reader's place: how often "Load more" was used, and the first card in
// view. Back and a reload load as much again.
const topCard = () => all("#feed > .card").find((card) => card.getBoundingClientRect().bottom > 0);
let wanted = history.state?.loads ? history.state : null;
let loads = 0;

function keepPlace() {
  const card = topCard();
  if (!loads || wanted || !card) return;
  history.scrollRestoration = "manual";
  history.replaceState({ loads, id: card.id, top: card.getBoundingClientRect().top, scrollY }, "");
}
function restorePlace() {
  if (!wanted) return;
  const more = document.querySelector(".more a");
  if (more && loads < wanted.loads) return more.click();
  const card = document.getElementById(wanted.id);
  scrollTo({ top: card ? scrollY + card.getBoundingClientRect().top - wanted.top : wanted.scrollY, behavior: "instant" });
  wanted = null;
}
let scrolling;
on("scroll", () => {
  clearTimeout(scrolling);
  scrolling = setTimeout(keepPlace, 150);
});
document.addEventListener("click", keepPlace, true);
on("DOMContentLoaded", restorePlace);
addEventListener("popstate", ({ state }) => {
  wanted = state?.loads ? state : null;
  restorePlace();
});
on("htmx:beforeSwap", ({ detail }) => {
  if (!detail.target.matches(".more")) return;
  loads++;
  setTimeout(() => (wanted ? restorePlace() : keepPlace()));
});

// "Sign in" leads back to the first card in view, whose like form names its page of the list.
on("click", ({ target }) => {
  const link = target.closest("[data-return]");
  if (!link) return;
  let next = location.pathname.slice(document.body.dataset.root.length) + location.search;
  const card = scrollY > 0 && topCard();
  if (card) {
    const fields = new FormData(card.querySelector(".like"));
    const query = new URLSearchParams([...fields].filter(([name]) => name === "q" || name === "after"));
    const page = fields.get("next")?.split("#")[0] ?? `/${fields.get("from") ?? ""}?${query}`;
    next = `${page}#${card.id}`;
  }
  link.search = new URLSearchParams({ next });
});

// Sign-in has led to a heart. Its note should not return with a reload.
const pressedAsGuest = location.hash.startsWith("#heart-") && document.getElementById(location.hash.slice(1));
if (pressedAsGuest) {
  const note = pressedAsGuest.closest(".card").querySelector(".unsent");
  if (note?.checkVisibility()) pressedAsGuest.setAttribute("aria-describedby", note.id);
  addEventListener("load", () => {
    pressedAsGuest.focus({ preventScroll: true });
    history.replaceState(history.state, "", location.hash.replace("heart", "activity"));
  });
}

// Leaving the page ends its queues, so each last click is sent now. The next page may have been
// rendered before that, and therefore repeats it.
const UNANSWERED = "campus-clicks";
const REPEAT_WITHIN_MS = 10_000;
addEventListener("pagehide", () => {
  const last = {};
  for (const [form, { liked }] of clicks) {
    const body = new URLSearchParams(new FormData(form));
    body.set("liked", liked);
    fetch(form.action, { method: "POST", body, redirect: "manual", keepalive: true }).catch(() => {});
    last[form.id] = { liked, csrf: body.get("csrf"), time: Date.now() };
  }
  if (clicks.size) sessionStorage.setItem(UNANSWERED, JSON.stringify(last));
});
on("DOMContentLoaded", () => {
  const last = JSON.parse(sessionStorage.getItem(UNANSWERED)) ?? {};
  sessionStorage.removeItem(UNANSWERED);
  for (const [id, { liked, csrf, time }] of Object.entries(last)) {
    const fields = document.getElementById(id)?.elements;
    if (fields?.csrf?.value !== csrf || Date.now() - time > REPEAT_WITHIN_MS) continue;
    fields.liked.value = liked;
    fields.liked.form.requestSubmit();
  }
});
