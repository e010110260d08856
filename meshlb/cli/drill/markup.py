"""Builds the HTML, SVG and XML of a drill's reports as element trees, so that text is escaped."""

from xml.etree.ElementTree import Element

from meshlb.text.terminal import legible_lines


def tag(name: str, /, *children: Element | str, **attributes: object) -> Element:
    """Return an element with these children and attributes.

    `aria_label` is written as `aria-label`, and `class_` as `class`. XML has no way to write most
    control characters, so they are spelled out.
    """
    element = Element(name)
    for attribute, value in attributes.items():
        text = f"{round(value, 3):g}" if isinstance(value, float) else legible_lines(str(value))
        element.set(attribute.rstrip("_").replace("_", "-"), text)
    for child in children:
        if not isinstance(child, str):
            element.append(child)
        elif len(element):
            # ElementTree stores text that follows a child element as that element's `tail`.
            element[-1].tail = (element[-1].tail or "") + legible_lines(child)
        else:
            element.text = (element.text or "") + legible_lines(child)
    return element
