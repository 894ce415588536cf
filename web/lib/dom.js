// Describes elements, and makes the page match a description. Elements that stay are updated in
// place, so they keep the focus, the selected text and what the user has typed.
//
// Text is always inserted as text, never as markup, because a container or a payload may have any
// name.

const SVG_NAMESPACE = 'http://www.w3.org/2000/svg';

// A class, so that no JSON of a payload can pass for an element.
class ElementDescription {
  constructor(tag, properties, children) {
    this.tag = tag;
    this.properties = properties ?? {};
    this.children = children;
  }
}

/** @type {WeakMap<Node, ElementDescription>} */
const descriptions = new WeakMap();

/**
 * Describes an element. `properties` has attributes, listeners (`onclick`), and these special
 * names:
 *
 * - `key` identifies the element among siblings that change their order.
 * - `currentValue` replaces what the user has typed into an input, each time it changes.
 * - `widthPercent` is its width. The content security policy forbids the attribute `style`.
 * - `hue` is its custom property `--hue`.
 *
 * A child is a description, a DOM node, a text, a number or a list of children. Null and booleans
 * are skipped.
 */
export function el(tag, properties, ...children) {
  return new ElementDescription(tag, properties, children);
}

/** Creates the DOM element of a description. */
export function createElement(description, parent = null) {
  const isSvg = description.tag === 'svg' || parent?.namespaceURI === SVG_NAMESPACE;
  const element = isSvg
    ? document.createElementNS(SVG_NAMESPACE, description.tag)
    : document.createElement(description.tag);
  return update(element, description);
}

/**
 * Returns a listener that discards the result of `listener`, because a result of false would cancel
 * the event.
 */
function withoutResult(listener) {
  return (event) => {
    listener(event);
  };
}

function setProperty(element, name, value) {
  if (name.startsWith('on')) {
    element[name] = value && withoutResult(value);
    return;
  }
  if (name === 'widthPercent') {
    element.style.width = `${value}%`;
    return;
  }
  if (name === 'hue') {
    element.style.setProperty('--hue', value ?? '');
    return;
  }

  if (value === undefined || value === null || value === false) {
    element.removeAttribute(name);
  } else {
    element.setAttribute(name, value === true ? '' : value);
  }
}

function update(element, description) {
  const old = descriptions.get(element)?.properties ?? {};
  const { properties } = description;
  descriptions.set(element, description);

  for (const name of Object.keys({ ...old, ...properties })) {
    if (properties[name] !== old[name] && name !== 'key' && name !== 'currentValue') {
      setProperty(element, name, properties[name]);
    }
  }
  render(element, description.children);

  if (properties.currentValue !== old.currentValue && element.value !== properties.currentValue) {
    element.value = properties.currentValue;
  }
  return element;
}

const TEXT_IDENTITY = '';

const identityOf = ({ tag, properties }) => `${tag} ${properties.key ?? ''}`;

/** Returns the identity of a DOM node, or null if the node must not be reused for a description. */
function identityOfNode(node) {
  if (node.nodeType === Node.TEXT_NODE) {
    return TEXT_IDENTITY;
  }
  return descriptions.has(node) && !node.isExternal ? identityOf(descriptions.get(node)) : null;
}

/**
 * Groups the children of `parent` by their identity. Each group is in reverse order, so that `pop`
 * returns its first node.
 */
function reusableNodes(parent) {
  const reusable = new Map();
  for (const node of [...parent.childNodes].reverse()) {
    const identity = identityOfNode(node);
    if (!reusable.has(identity)) {
      reusable.set(identity, []);
    }
    reusable.get(identity).push(node);
  }
  return reusable;
}

function isVisible(child) {
  return child !== null && child !== undefined && child !== '' && typeof child !== 'boolean';
}

/** Returns the DOM node for a child. It is taken from `reusable`, if possible. */
function toNode(child, parent, reusable) {
  if (child instanceof Node) {
    return Object.assign(child, { isExternal: true });
  }
  if (child instanceof ElementDescription) {
    const element = reusable.get(identityOf(child))?.pop();
    return element ? update(element, child) : createElement(child, parent);
  }

  const node = reusable.get(TEXT_IDENTITY)?.pop() ?? new Text();
  const text = typeof child === 'object' ? JSON.stringify(child) : String(child);
  if (node.data !== text) {
    node.data = text;
  }
  return node;
}

/** Makes the children of `parent` match `children`. */
export function render(parent, ...children) {
  const reusable = reusableNodes(parent);
  const nodes = children
    .flat(Infinity)
    .filter(isVisible)
    .map((child) => toNode(child, parent, reusable));

  const retained = new Set(nodes);
  for (const node of [...parent.childNodes]) {
    if (!retained.has(node)) {
      node.remove();
    }
  }

  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) {
      next = node.nextSibling;
    } else {
      parent.insertBefore(node, next);
    }
  }
}
