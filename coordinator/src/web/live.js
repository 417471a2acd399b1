// Puts the parts that the coordinator sends in their places, and says so when it sends nothing any more.
"use strict";
const SILENT_MAX_MS = 12000;
const last = new Map();
let source;
let heard = Date.now();

function listen() {
  source?.close();
  // Without HTTP/2 a browser has six connections to a host, so hidden tabs give theirs up.
  if (document.hidden) return;
  source = new EventSource("/events" + location.pathname + location.search);
  source.onmessage = (message) => {
    const { id, html } = JSON.parse(message.data);
    const part = document.getElementById(id);
    if (!part) return location.reload();
    heard = Date.now();
    document.body.classList.remove("old");
    // Somebody may be copying a command.
    const selection = getSelection();
    if (!selection.isCollapsed && part.contains(selection.anchorNode)) last.set(part, html);
    else put(part, html);
  };
}

function put(part, html) {
  last.delete(part);
  const open = [...part.querySelectorAll("details[open]")].map((details) => details.id);
  part.innerHTML = html;
  for (const id of open) document.getElementById(id)?.setAttribute("open", "");
}

listen();
document.addEventListener("visibilitychange", () => {
  // What it shows is old until the first message.
  if (Date.now() - heard > SILENT_MAX_MS) document.body.classList.add("old");
  listen();
});
document.addEventListener("selectionchange", () => {
  if (getSelection().isCollapsed) last.forEach((html, part) => put(part, html));
});
setInterval(() => {
  if (document.hidden) return;
  const silent = Date.now() - heard > SILENT_MAX_MS;
  if (silent || source.readyState !== EventSource.OPEN) document.body.classList.add("old");
  if (silent || source.readyState === EventSource.CLOSED) listen();
}, 3000);
