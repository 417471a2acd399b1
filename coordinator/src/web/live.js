// Patches the page with the parts that the coordinator sends, and says so when it sends nothing any more.
"use strict";
const SILENT_MAX_MS = 12000;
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
    const template = document.createElement("template");
    template.innerHTML = html;
    patchChildren(part, template.content);
    heard = Date.now();
    document.body.classList.remove("old");
  };
  source.onerror = async () => {
    document.body.classList.add("old");
    if (source.readyState !== EventSource.CLOSED) return;
    // The coordinator has refused the stream. If the session has ended, nothing may stay on the screen.
    const response = await fetch(location.href, { method: "HEAD" }).catch(() => null);
    if (response?.status === 403) location.reload();
  };
}

// Nodes with the same key stand for the same thing. A link, a command or a row never turns into
// another one under the pointer or the selection.
function keyOf(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const label = node.matches(".row") ? node.firstElementChild : node.matches("code") ? node : null;
  return JSON.stringify([node.nodeName, node.id, node.getAttribute("href"), label?.textContent]);
}

// Keeps every node that can stay, because a selection, a click and the focus end with their node.
function patchChildren(parent, wanted) {
  const wantedNodes = [...wanted.childNodes];
  const unmatched = new Set(parent.childNodes);
  const matches = new Map();
  for (const identify of [(node) => node.outerHTML ?? node.data, keyOf]) {
    const candidates = new Map();
    for (const node of [...unmatched].reverse()) {
      const key = identify(node);
      if (!candidates.get(key)?.push(node)) candidates.set(key, [node]);
    }
    for (const node of wantedNodes.filter((it) => !matches.has(it))) {
      const match = candidates.get(identify(node))?.pop();
      if (unmatched.delete(match)) matches.set(node, match);
    }
  }
  unmatched.forEach((node) => node.remove());

  let next = parent.firstChild;
  for (const wantedNode of wantedNodes) {
    const node = matches.get(wantedNode) ?? wantedNode;
    const isAhead = () => next?.compareDocumentPosition(node) & Node.DOCUMENT_POSITION_FOLLOWING;
    // Moving a node ends its use too, so the others move around it.
    if (node === next || (isInUse(node) && isAhead())) next = node.nextSibling;
    else parent.insertBefore(node, next);
    if (!node.isEqualNode(wantedNode)) patch(node, wantedNode);
  }
}

function isInUse(node) {
  const { anchorNode, focusNode } = getSelection();
  return node.contains(anchorNode) || node.contains(focusNode) || node.matches?.(":hover, :focus-within");
}

function patch(node, wanted) {
  if (node instanceof Text) return patchText(node, wanted.data);
  for (const name of new Set([...node.getAttributeNames(), ...wanted.getAttributeNames()])) {
    const value = wanted.getAttribute(name);
    // The reader opens and closes folds.
    if (name === "open" || value === node.getAttribute(name)) continue;
    if (value === null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  patchChildren(node, wanted);
}

// Replaces only the middle that differs.
function patchText(node, text) {
  const old = node.data;
  const shorter = Math.min(old.length, text.length);
  let prefix = 0;
  while (prefix < shorter && old[prefix] === text[prefix]) prefix++;
  let suffix = 0;
  while (prefix + suffix < shorter && old[old.length - 1 - suffix] === text[text.length - 1 - suffix]) suffix++;
  node.replaceData(prefix, old.length - prefix - suffix, text.slice(prefix, text.length - suffix));
}

listen();
document.addEventListener("visibilitychange", () => {
  // What it shows is old until the first message.
  if (Date.now() - heard > SILENT_MAX_MS) document.body.classList.add("old");
  listen();
});
setInterval(() => {
  if (document.hidden) return;
  const silent = Date.now() - heard > SILENT_MAX_MS;
  if (silent || source.readyState !== EventSource.OPEN) document.body.classList.add("old");
  if (silent || source.readyState === EventSource.CLOSED) listen();
}, 3000);
