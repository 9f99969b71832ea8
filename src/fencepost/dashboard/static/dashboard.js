// htmx refreshes the #live element. Without JavaScript, pages and actions still work.
"use strict";

const live = document.getElementById("live");
const controls = () => [...live.querySelectorAll("a, button")];
const tables = () => [...live.querySelectorAll(".scroll")];
const destination = (control) => control.href ?? control.form?.action;
const fields = () => [...document.querySelectorAll(".lookup label input")];
const DRAFT = "fencepost-draft";
const FORBIDDEN = 403;
const ACCESS_CHECK_MS = 5000;
let focused;
let scrollPositions = [];

document.addEventListener("htmx:beforeRequest", (event) => {
  if (document.hidden) event.preventDefault();
});

document.addEventListener("htmx:afterRequest", (event) => {
  document.getElementById("offline").hidden = Boolean(event.detail.successful);
});

document.addEventListener("htmx:beforeSwap", (event) => {
  const { xhr, pathInfo } = event.detail;
  const isSignIn = new URL(xhr.responseURL).pathname !== new URL(pathInfo.requestPath, location).pathname;
  if (isSignIn || xhr.status === FORBIDDEN) {
    // The session has ended, or the permission has been withdrawn.
    event.detail.shouldSwap = false;
    location.reload();
  }
  // Replacing the elements would cancel a click or clear selected text.
  const selection = getSelection();
  if (live.matches(":active") || (!selection.isCollapsed && live.contains(selection.anchorNode))) {
    event.detail.shouldSwap = false;
  }
  focused = live.contains(document.activeElement) ? destination(document.activeElement) : null;
  scrollPositions = tables().map((table) => table.scrollLeft);
});

document.addEventListener("htmx:afterSwap", () => {
  controls().find((control) => destination(control) === focused)?.focus({ preventScroll: true });
  tables().forEach((table, index) => (table.scrollLeft = scrollPositions[index] ?? 0));
  if (live.querySelector("[data-retrying='0']")) document.getElementById("latest-error")?.remove();
});

// A page that is not refreshed must also stop showing its job to someone who has lost access.
if (!live && document.body.dataset.accessCheck) {
  setInterval(async () => {
    if (document.hidden) return;
    const response = await fetch(document.body.dataset.accessCheck, { redirect: "manual" }).catch(() => null);
    if (response?.type === "opaqueredirect" || response?.status === FORBIDDEN) location.reload();
  }, ACCESS_CHECK_MS);
}

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.dataset.confirm && !confirm(form.dataset.confirm)) {
    event.preventDefault();
  } else if (form.method === "post") {
    // A double click would send the action twice, and show only the result of the second request.
    form.querySelector("button").disabled = true;
    const edited = fields().filter((field) => field.value !== field.defaultValue);
    sessionStorage.setItem(DRAFT, JSON.stringify(edited.map((field) => [field.name, field.value])));
  }
});

// An action reloads the page, which would lose a search that is only half typed.
const draft = new Map(JSON.parse(sessionStorage.getItem(DRAFT)));
for (const field of fields()) field.value = draft.get(field.name) ?? field.value;
sessionStorage.removeItem(DRAFT);

// The Back button can restore a page with its disabled button, and with a job that has left.
addEventListener("pageshow", (event) => {
  if (event.persisted && document.body.dataset.accessCheck) location.reload();
  for (const button of document.querySelectorAll("button:disabled")) button.disabled = false;
});

// On a phone, the charts would hide the result of a search. A link with a fragment would not reload the list.
const query = new URLSearchParams(location.search);
const opensList = (query.has("state") || query.has("match")) && !document.querySelector("[role=status]");
if (opensList && matchMedia("(max-width: 719px)").matches) document.querySelector("[role=search]")?.scrollIntoView();

// A notice describes the moment of an action. A reload, Back or a shared link must not repeat it. It
// ends after a while, or once somebody undoes a pause, and keeps its space so that no button moves.
const NOTICE_MS = 30_000;
const notice = document.querySelector(".banner[role=status]");
if (notice) {
  const address = new URL(location.href);
  for (const name of ["done", "replayed", "discarded", "ready", "cancelled", "expired", "skipped"]) address.searchParams.delete(name);
  history.replaceState(null, "", address);
  const end = () => (notice.style.visibility = "hidden");
  setTimeout(end, NOTICE_MS);
  document.addEventListener("htmx:afterSwap", () => {
    if (live.querySelector("[data-undone]")?.dataset.undone === query.get("done")) end();
  });
}
