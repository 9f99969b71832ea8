// Progressive enhancements that htmx attributes cannot express.
"use strict";

const offline = () => document.getElementById("offline");

// Remove the notice from the URL, so that a reload does not show it again.
const here = new URL(location.href);
if (here.searchParams.has("notice")) {
  here.searchParams.delete("notice");
  history.replaceState(null, "", here);
}

// The server never sees the fragment of a shared link, so add it to the page that follows sign-in.
if (here.hash.startsWith("#activity-")) {
  const link = document.querySelector("#sign-in a");
  const field = document.querySelector("#sign-in [name=next]");
  if (link) link.search = new URLSearchParams({ next: (new URL(link.href).searchParams.get("next") ?? "/") + here.hash });
  if (field) field.value = (field.value || "/") + here.hash;
}

// Count down from the server's remaining seconds, because the browser's clock may be wrong.
const left = document.querySelector("[data-left]");
if (left) {
  const end = Date.now() + left.dataset.left * 1000;
  const timed = left.getAttribute("role") === "timer";
  const tick = () => {
    const seconds = Math.ceil((end - Date.now()) / 1000);
    if (seconds < 0) return location.replace(left.dataset.over);
    if (timed) left.textContent = [seconds / 60, seconds % 60].map((n) => String(Math.floor(n)).padStart(2, "0")).join(":");
    setTimeout(tick, 1000);
  };
  tick();
}

// The end follows the start until the end itself is edited. The form's times have no zone, so an
// activity keeps its hours across a change of the clocks.
const starts = document.getElementById("f-starts_at");
const ends = document.getElementById("f-ends_at");
const duration = ends?.valueAsNumber - starts?.valueAsNumber;
if (duration > 0) {
  let follows = true;
  ends.addEventListener("input", () => (follows = false));
  starts.addEventListener("input", () => {
    if (follows && starts.value) ends.valueAsNumber = starts.valueAsNumber + duration;
  });
}

// Do not submit a text that is too long. The server would return it with this message, unless it
// exceeds the limit of a request. Both count code points.
document.addEventListener("input", ({ target }) => {
  const { max } = target.dataset;
  if (!max) return;
  const count = [...target.value.replace(/[\u202a-\u202e\u2066-\u2069]/g, "").trim()].length;
  target.setCustomValidity(count > max ? `Must have at most ${max} characters, got ${count}.` : "");
});

// A hidden page does not poll. It catches up once it is visible again.
document.addEventListener("htmx:beforeRequest", (event) => {
  if (document.hidden && event.detail.pathInfo.requestPath.endsWith("/pulse")) event.preventDefault();
});

// Without a response, a click may or may not have been applied. Show the button as unknown
// until the next poll.
function onNoResponse(event) {
  offline().hidden = false;
  const button = event.detail.elt.querySelector?.(".heart");
  if (!button) return;
  button.disabled = true;
  button.removeAttribute("aria-pressed");
  button.dataset.state = "unknown";
  button.querySelector(".count").textContent = "?";
  const seen = event.detail.elt.querySelector("[name=seen]");
  seen.value = seen.value.split(".")[0] + ".x";
}

// Restore keyboard focus to a like button after htmx replaces it.
let focusedId = "";
document.addEventListener("focusin", (event) => { focusedId = event.target.id ?? ""; });
document.addEventListener("htmx:afterSettle", () => {
  if (focusedId.startsWith("heart-") && document.activeElement === document.body) {
    document.getElementById(focusedId)?.focus({ preventScroll: true });
  }
});

document.addEventListener("htmx:sendError", onNoResponse);
document.addEventListener("htmx:timeout", onNoResponse);
document.addEventListener("htmx:afterOnLoad", () => {
  offline().hidden = true;
  if (!document.querySelector("[data-state=unknown]")) document.getElementById("outage")?.remove();
});
