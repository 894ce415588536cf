// Describes elements, and makes the page match a description. Elements that stay are updated in place, so they keep the
// focus, the selected text and what the user has typed.
//
// Text is always inserted as text, never as markup, because a container or a payload may have any name.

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

/** Describes an element. `properties` has attributes, listeners (`onclick`), and these special names:
 *
 * - `key` identifies the element among siblings that change their order.
 * - `currentValue` replaces what the user has typed into an input, each time it changes.
 * - `widthPercent` is its width. The content security policy forbids the attribute `style`.
 *
 * A child is a description, a DOM node, a text, a number or a list of children. Null and booleans are skipped. */
export function el(tag, properties, ...children) {
  return new ElementDescription(tag, properties, children);
}

/** Creates the DOM element of a description. */
export function createElement(description, parent = null) {
  const isSvg = description.tag === 'svg' || parent?.namespaceURI === SVG_NAMESPACE;
  return update(
    isSvg
      ? document.createElementNS(SVG_NAMESPACE, description.tag)
      : document.createElement(description.tag),
    description,
  );
}

function update(element, description) {
  const [old, { properties }] = [descriptions.get(element)?.properties ?? {}, description];
  descriptions.set(element, description);
  for (const name of Object.keys({ ...old, ...properties })) {
    const value = properties[name];
    if (value === old[name] || name === 'key' || name === 'currentValue') continue;
    // A result of false would cancel the event.
    if (name.startsWith('on'))
      element[name] =
        value &&
        ((event) => {
          value(event);
        });
    else if (name === 'widthPercent') element.style.width = `${value}%`;
    else if (value === undefined || value === null || value === false)
      element.removeAttribute(name);
    else element.setAttribute(name, value === true ? '' : value);
  }
  render(element, description.children);
  if (properties.currentValue !== old.currentValue && element.value !== properties.currentValue)
    element.value = properties.currentValue;
  return element;
}

const identityOf = ({ tag, properties }) => `${tag} ${properties.key ?? ''}`;

/** Makes the children of `parent` match `children`. */
export function render(parent, ...children) {
  const reusable = new Map();
  for (const node of [...parent.childNodes].reverse()) {
    const identity =
      node.nodeType === Node.TEXT_NODE
        ? ''
        : descriptions.has(node) && !node.isExternal && identityOf(descriptions.get(node));
    if (!reusable.has(identity)) reusable.set(identity, []);
    reusable.get(identity).push(node);
  }
  const visible = children
    .flat(Infinity)
    .filter(
      (child) =>
        child !== null && child !== undefined && child !== '' && typeof child !== 'boolean',
    );
  const nodes = visible.map((child) => {
    if (child instanceof Node) return Object.assign(child, { isExternal: true });
    if (child instanceof ElementDescription) {
      const element = reusable.get(identityOf(child))?.pop();
      return element ? update(element, child) : createElement(child, parent);
    }
    const [node, text] = [
      reusable.get('')?.pop() ?? new Text(),
      typeof child === 'object' ? JSON.stringify(child) : String(child),
    ];
    if (node.data !== text) node.data = text;
    return node;
  });
  const retained = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!retained.has(node)) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}
