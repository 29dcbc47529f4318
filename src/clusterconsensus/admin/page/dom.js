// Helpers that insert data into the page as text, never as markup.

export const byId = (id) => document.getElementById(id);

/** Set an element's text only if it has changed, so that screen readers do not repeat it. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Create an element with a text and CSS classes. */
export function make(tag, text = "", classes = "") {
  const element = document.createElement(tag);
  element.textContent = text;
  element.className = classes;
  return element;
}

/** Make an element's children equal to `wanted`. Unchanged nodes keep their focus and selection. */
export function patch(element, wanted) {
  wanted.forEach((node, index) => {
    const old = element.childNodes[index];
    if (!old) element.append(node);
    else if (old.cloneNode().isEqualNode(node.cloneNode())) patch(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
  while (element.childNodes.length > wanted.length) element.lastChild.remove();
}
