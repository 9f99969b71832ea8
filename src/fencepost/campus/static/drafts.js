// Keeps the text of a form with data-draft in its tab, until it is saved or its author signs out.
"use strict";

(() => {
  const PREFIX = "campus-draft:";
  const SENT = "campus-sent";
  const SIGNED_OUT = "campus-signed-out";
  try {
    sessionStorage.length;
  } catch {
    return; // The browser blocks storage.
  }

  // Only localStorage reaches the other tabs. It holds the time of the last sign-out, and no text.
  const period = () => localStorage.getItem(SIGNED_OUT);
  const read = (key) => JSON.parse(sessionStorage.getItem(key));
  function forgetEarlierPeriods() {
    for (const key of Object.keys(sessionStorage)) {
      if (key.startsWith(PREFIX) && read(key).period !== period()) sessionStorage.removeItem(key);
    }
  }
  forgetEarlierPeriods();

  if (/^(created|changed|reminded)/.test(document.getElementById("notice")?.dataset.key)) {
    sessionStorage.removeItem(sessionStorage.getItem(SENT));
    sessionStorage.removeItem(SENT);
  }

  document.getElementById("sign-out")?.addEventListener("submit", () => {
    localStorage.setItem(SIGNED_OUT, Date.now());
    forgetEarlierPeriods();
  });

  addEventListener("storage", forgetEarlierPeriods);

  const form = document.querySelector("form[data-draft]");
  if (!form) return;

  const key = PREFIX + form.dataset.draft;
  const note = form.querySelector(".restored"); // The choice of a reminder needs none.
  // An edit keeps the digests of what it was based on, so it still detects somebody else's change.
  const fields = [...form.querySelectorAll(".field [name], [name^=shown_], [name=typed_end]")];
  const digests = fields.filter((field) => field.type === "hidden").map((field) => [field, field.value]);
  const isRejected = "rejected" in form.dataset;
  const original = (field) => field.defaultValue ?? field.querySelector("[selected]")?.value;
  const isEdited = () => fields.some((field) => field.value !== original(field));

  function save() {
    if (!isRejected && !isEdited()) return sessionStorage.removeItem(key);
    const values = Object.fromEntries(fields.map((field) => [field.name, field.value]));
    sessionStorage.setItem(key, JSON.stringify({ period: period(), user: form.dataset.user, values }));
  }

  const draft = read(key);
  const isOthers = draft?.user && form.dataset.user && draft.user !== form.dataset.user;
  if (draft && !isOthers && !isRejected && !isEdited()) {
    for (const field of fields) field.value = draft.values[field.name] ?? field.value;
    if (note) note.hidden = false;
    form.dataset.user ||= draft.user;
  }
  save();
  // A reload or Back must not send the text again, because somebody else may have signed in by then.
  if (isRejected) history.replaceState(null, "", form.dataset.rejected);

  form.autocomplete = "off"; // Otherwise Back would refill the form with a text that was posted.
  addEventListener("pageshow", (event) => event.persisted && location.reload());
  form.addEventListener("input", save);
  form.addEventListener("submit", () => sessionStorage.setItem(SENT, key));

  function discard() {
    sessionStorage.removeItem(key);
    for (const field of fields) field.value = isRejected ? "" : original(field);
    for (const [field, value] of digests) field.value = value;
    if (note) note.hidden = true;
    for (const field of fields) field.removeAttribute("aria-invalid");
    for (const message of form.querySelectorAll("[id^=h-].wrong")) message.remove();
    form.dispatchEvent(new Event("discard", { bubbles: true }));
  }
  addEventListener("storage", (event) => event.key === SIGNED_OUT && discard());
  form.querySelector("a[data-discard]")?.addEventListener("click", discard);
  note?.querySelector("button").addEventListener("click", () => {
    discard();
    form.querySelector(".field input").focus();
  });
})();
