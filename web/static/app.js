// Live fragments, counting times, copy buttons. Without this file, pages still work after a reload.

const skew = Date.now() - Date.parse(document.body.dataset.now);
const words = JSON.parse(document.body.dataset.words); // by their English text
const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

function ago(then) {
  const seconds = Math.floor((Date.now() - skew - Date.parse(then)) / 1000);
  if (seconds < 5) return words["just now"];
  const [size, unit] = units.find(([size]) => seconds >= size);
  return words["{} ago"].replace("{}", `${Math.floor(seconds / size)} ${words[unit]}`);
}

function span(at, sign) {
  const seconds = Math.max(0, Math.floor((sign * (Date.now() - skew - Date.parse(at))) / 1000));
  const [size, unit] = units.find(([size]) => seconds >= size) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${words[unit]}`;
}

// The server writes times in UTC, for browsers without scripts.
const locale = document.documentElement.lang === "en" ? "en-GB" : document.documentElement.lang;
const formats = {
  date: new Intl.DateTimeFormat(locale, { dateStyle: "medium", timeStyle: "short" }),
  exact: new Intl.DateTimeFormat(locale, { dateStyle: "medium", timeStyle: "medium" }),
  clock: new Intl.DateTimeFormat(locale, { timeStyle: "medium" }),
};
const zone = formats.date.resolvedOptions().timeZone;
for (const name of document.querySelectorAll("[data-zone]")) name.textContent = zone;

function showLocalTimes(root) {
  for (const time of root.querySelectorAll("time[datetime]")) {
    const at = new Date(time.dateTime);
    if (time.dataset.local) time.textContent = formats[time.dataset.local].format(at);
    time.title = `${formats.date.format(at)} ${zone}`;
  }
}
showLocalTimes(document);

function tellTimes(root = document) {
  if (document.body.classList.contains("disconnected")) return; // the page can't know how things stand
  for (const time of root.querySelectorAll("time[data-span]")) time.textContent = span(time.dateTime, time.dataset.span);
  for (const time of root.querySelectorAll("time[data-ago]")) {
    const said = ago(time.dateTime);
    if (time.textContent !== said) time.textContent = said;
  }
}

// A box that scrolls needs the focus, or the keyboard can't reach its hidden part. Other boxes add no tab stop.
function focusIfScrolling(box) {
  if (box.scrollWidth > box.clientWidth) box.tabIndex = 0;
  else box.removeAttribute("tabindex");
}
const resized = new ResizeObserver((entries) => entries.forEach(({ target }) => focusIfScrolling(target)));

function watchScrolling() {
  resized.disconnect();
  for (const box of document.querySelectorAll(".scroll")) resized.observe(box);
}
watchScrolling();
addEventListener("replaced", watchScrolling);

// Selects the same link or expandable element again after its fragment was replaced.
function address(element) {
  if (element.matches("summary")) return `[data-keep="${CSS.escape(element.parentElement.dataset.keep)}"] > summary`;
  if (element.matches("input")) return `input[value="${CSS.escape(element.value)}"]`;
  return element.hasAttribute("href") && `[href="${CSS.escape(element.getAttribute("href"))}"]`;
}

// A replaced fragment keeps its scroll position, because the scrolling element stays; focus, expanded elements and
// selected rows are restored.
function replace(part, html) {
  const focused = part.contains(document.activeElement) && address(document.activeElement);
  const unfolded = [...part.querySelectorAll("details[data-keep][open]")].map((details) => details.dataset.keep);
  const selected = [...part.querySelectorAll("input:checked")].map((input) => input.value);
  part.innerHTML = html;
  for (const input of part.querySelectorAll("input")) input.checked = selected.includes(input.value);
  for (const details of part.querySelectorAll("details[data-keep]")) details.open = unfolded.includes(details.dataset.keep);
  showLocalTimes(part);
  tellTimes(part);
  part.dispatchEvent(new Event("replaced", { bubbles: true }));
  if (focused) part.querySelector(focused)?.focus({ preventScroll: true });
}

const main = document.querySelector("main[data-live]");
const pulse = document.querySelector("[data-pulse]");
let source, seen = main?.dataset.at;

function say(word, state) {
  document.body.classList.toggle("disconnected", state === "off");
  pulse.hidden = false;
  pulse.dataset.pulse = state;
  if (pulse.textContent !== word) pulse.textContent = word;
}

function open() {
  if (source || document.hidden) return;
  source = new EventSource(`${main.dataset.live}&after=${seen}`);
  source.onopen = () => say(words.Live, "on");
  source.onerror = () => {
    say(words.Reconnecting, "off");
    if (source?.readyState === EventSource.CLOSED) {
      close();
      setTimeout(open, 5000);
    }
  };
  source.addEventListener("signed-out", () => location.reload());
  for (const part of document.querySelectorAll("[data-part]")) {
    source.addEventListener(part.dataset.part, (event) => {
      seen = event.lastEventId || seen;
      replace(part, event.data);
      offerNew();
    });
  }
}

function close() {
  source?.close();
  source = undefined;
}

// Queues and logs never move under the pointer; a notice says that there are new entries.
function offerNew() {
  const again = document.querySelector("a.again");
  const newest = document.querySelector("[data-newest]");
  if (again && newest) again.hidden = newest.dataset.newest === again.dataset.shown;
}

if (main) {
  // browsers open only six connections to a host, so hidden tabs close theirs
  document.addEventListener("visibilitychange", () => (document.hidden ? close() : open()));
  addEventListener("pagehide", close);
  addEventListener("pageshow", (event) => event.persisted && open());
  open();
}
setInterval(() => tellTimes(), 1000);

// Escape or a click elsewhere closes what a button has opened.
function fold(event) {
  for (const ask of document.querySelectorAll("details.ask[open]")) {
    if (event.key ? event.key !== "Escape" : ask.contains(event.target)) continue;
    ask.open = false;
    if (event.key) ask.querySelector("summary").focus();
  }
}
addEventListener("keydown", fold);
addEventListener("pointerdown", fold);

for (const button of document.querySelectorAll("[data-copy]")) {
  const from = document.getElementById(button.dataset.copy);
  button.hidden = false;
  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(from.textContent);
      button.textContent = words.Copied;
    } catch {
      getSelection().selectAllChildren(from); // no clipboard over plain HTTP: select the text for Ctrl+C
      button.textContent = words["Press Ctrl+C"];
    }
    setTimeout(() => (button.textContent = words.Copy), 2000);
  });
}

// A form acts once. A second click while its answer is on the way does nothing.
const SLOWEST_ANSWER_MS = 30000;
const sentAt = new Map();
addEventListener("submit", (event) => {
  const form = event.target;
  if (form.method !== "post") return;
  if (event.timeStamp - (sentAt.get(form) ?? -Infinity) < SLOWEST_ANSWER_MS) event.preventDefault();
  else sentAt.set(form, event.timeStamp);
});
addEventListener("pageshow", () => sentAt.clear());

// Nor does a reload send it again, if its answer names an address.
const canonical = document.querySelector("link[rel=canonical]");
if (canonical) history.replaceState(null, "", canonical.href + location.hash);

for (const select of document.querySelectorAll("select[data-submit]")) {
  select.form.querySelector("button").hidden = true;
  select.addEventListener("change", () => select.form.submit());
}

// A choice of columns starts from the default ones, which otherwise follow the runs that are listed.
document.querySelector(".columns-of summary")?.addEventListener("click", () => {
  for (const box of document.querySelectorAll(".columns-of [data-default]")) box.checked = true;
}, { once: true });

// A script has other fields than a task, so the form for a new run is loaded again when one is chosen or left.
document.addEventListener("change", ({ target }) => {
  if (target.id === "f-task" && target.querySelector("[data-script]:checked, [data-script][selected]")) {
    document.getElementById("change-task").click();
  }
});
