// Creates and changes elements. Text is always inserted as text, never as markup, because a container may have any
// name.

const SVG_NAMESPACE = 'http://www.w3.org/2000/svg';

function populate(element, properties, children) {
  for (const [name, value] of Object.entries(properties ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return element;
}

/** Creates an element with attributes, listeners (`onclick`) and children. */
export function el(tag, properties, ...children) {
  return populate(document.createElement(tag), properties, children);
}

/** Creates an SVG element in the same way. */
export function svg(tag, properties, ...children) {
  return populate(document.createElementNS(SVG_NAMESPACE, tag), properties, children);
}

/** Creates a text with a dot before it. The dot shows the kind (see `container_state.js`). */
export function badge(kind, ...children) {
  return el('span', { class: 'badge' }, el('i', { class: 'dot', 'data-kind': kind, 'aria-hidden': 'true' }), children);
}

/** Creates a table with these titles of columns. Rows are added to its `body`. */
export function table(headers) {
  const body = el('tbody');
  const head = el('thead', {}, el('tr', {}, headers.map((header) => el('th', { scope: 'col' }, header))));
  return { body, root: el('div', { class: 'scroll' }, el('table', {}, head, body)) };
}

/** Sets the text of an element, if it differs. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Sets an attribute, if it differs. Null removes it. */
export function setAttribute(element, name, value) {
  if (value === null || value === undefined) element.removeAttribute(name);
  else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
}

/** Arranges the children of `parent` in this order, and removes all others. Children that are in place are not
 * moved. */
export function syncChildren(parent, children) {
  const retained = new Set(children);
  for (const child of [...parent.children]) if (!retained.has(child)) child.remove();
  children.forEach((child, index) => {
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
  });
}
