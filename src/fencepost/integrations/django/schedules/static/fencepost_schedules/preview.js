// Shows the next runs of the values in the form, before they are saved.
"use strict";

addEventListener("DOMContentLoaded", () => {
  const output = document.getElementById("next-runs");
  const form = output?.closest("form");
  const names = ["cron", "every", "timezone", "enabled"];
  let latest;

  form?.addEventListener("input", async (event) => {
    if (!names.includes(event.target.name)) return;
    const url = new URL(output.dataset.url, location);
    for (const [name, value] of new FormData(form)) {
      if (names.includes(name)) url.searchParams.set(name, value);
    }
    latest = url;
    // A redirect would lead to the sign-in page.
    const response = await fetch(url, { redirect: "error" }).catch(() => null);
    const content = response?.ok ? await response.text() : "The times could not be loaded.";
    if (latest === url) output.innerHTML = content; // The server has escaped it.
  });
});
