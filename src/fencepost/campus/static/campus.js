// Progressive enhancements for every page.
"use strict";

// Remove the notice from the address.
const here = new URL(location.href);
if (here.searchParams.has("notice")) {
  here.searchParams.delete("notice");
  history.replaceState(history.state, "", here);
}

// Complete the page that follows sign-in. The server never sees the fragment of a shared link, and
// it does not repeat a user's id to a guest.
const signInLink = document.querySelector("#sign-in a");
const nextField = document.querySelector("#sign-in [name=next]");
const user = here.pathname.match(/\/users(\/[^/]+)$/)?.[1] ?? "";
if (user || here.hash.startsWith("#activity-")) {
  let next = (signInLink ? new URL(signInLink.href).searchParams.get("next") : nextField?.value) || "/";
  if (user) next = next.replace(/^\/users(?=\?|$)/, (path) => path + user);
  else if (!next.includes("#")) next += here.hash;
  if (signInLink) signInLink.search = new URLSearchParams({ next });
  if (nextField) nextField.value = next;
}

// In the edit form, the end follows the start until the end itself is edited. A draft and a rejected
// form keep that fact in typed_end. The form's times have no zone, so an activity keeps its hours
// across a change of the clocks.
const starts = document.getElementById("f-starts_at");
const ends = document.getElementById("f-ends_at");
const typedEnd = starts?.form.elements.typed_end;
let duration;
if (typedEnd) {
  ends.addEventListener("input", () => (typedEnd.value = "1"));
  starts.addEventListener("input", () => {
    if (duration > 0 && !typedEnd.value && starts.value) ends.valueAsNumber = starts.valueAsNumber + duration;
  });
}

// Return what campus's clocks show at an instant, in the unit of a field's valueAsNumber.
function campusTime(instant) {
  const text = new Date(instant).toLocaleString("sv", { timeZone: starts.form.dataset.zone });
  return Date.parse(`${text.replace(" ", "T")}Z`);
}

function caution(field) {
  const typed = field.valueAsNumber;
  if (field.ariaInvalid || !(typed > 0 && typed < Date.UTC(2200, 0))) return "";
  const offsets = [typed - 86_400_000, typed + 86_400_000].map((instant) => campusTime(instant) - instant);
  if (offsets.every((offset) => campusTime(typed - offset) !== typed)) return "That time does not exist, because the clocks change.";
  return field === starts && typed < campusTime(Date.now()) ? "This start is in the past." : "";
}

// Do not submit a text that is too long. The server would return it with this message, unless it
// exceeds the limit of a request. Both count code points.
function checkFields() {
  for (const field of document.querySelectorAll("[data-max]")) {
    const max = Number(field.dataset.max);
    const count = [...field.value.replace(/[\u202a-\u202e\u2066-\u2069]/g, "").trim()].length;
    field.setCustomValidity(count > max ? `Must have at most ${max} characters, got ${count}.` : "");
    const counter = document.getElementById(`${field.id}-count`);
    if (!counter) continue;
    counter.textContent = `${count.toLocaleString("en")} of ${max.toLocaleString("en")} characters`;
    counter.className = count > max ? "wrong" : "hint";
  }
  for (const field of starts ? [starts, ends] : []) {
    if (field.ariaInvalid && field.value !== field.defaultValue) {
      field.ariaInvalid = null; // The server's message was about another time.
      document.getElementById(`h-${field.name}`).remove();
    }
    const [note, text] = [document.getElementById(`${field.id}-caution`), caution(field)];
    if (note.textContent !== text) note.textContent = text; // A screen reader would repeat it.
  }
}
function beginForm() {
  duration = ends?.valueAsNumber - starts?.valueAsNumber;
  checkFields();
}
document.addEventListener("input", checkFields);
document.addEventListener("discard", beginForm);
beginForm();

// A dismissed notice keeps its space. Otherwise a second click would dismiss the next one unread.
// Only a form that posts has anything to delete on the server.
document.addEventListener("submit", async (event) => {
  const form = event.target;
  if (!form.matches(".notice")) return;
  event.preventDefault();
  if (form.method === "post") {
    const body = new URLSearchParams(new FormData(form));
    const reply = await fetch(form.action, { method: "POST", body, redirect: "manual", keepalive: true }).catch(() => null);
    if (!form.isConnected) return;
    if (reply?.type !== "opaqueredirect") return form.submit(); // This shows the error.
  }
  const gap = Object.assign(document.createElement("p"), { id: form.id, className: "notice dismissed", textContent: "Dismissed.", tabIndex: -1 });
  gap.dataset.keep = "";
  gap.style.height = `${form.offsetHeight}px`;
  const hadFocus = form.contains(document.activeElement);
  form.replaceWith(gap);
  if (hadFocus) gap.focus({ preventScroll: true });
});
