// Replaces each block of Mermaid's text with its drawing. A block that has an error stays text.
document.addEventListener("DOMContentLoaded", async () => {
  mermaid.initialize({ startOnLoad: false, theme: "neutral", suppressErrorRendering: true });
  for (const [number, block] of document.querySelectorAll(".highlight-mermaid").entries()) {
    try {
      block.innerHTML = (await mermaid.render(`diagram-${number}`, block.textContent)).svg;
      // The white keeps it legible in the dark theme.
      block.style.cssText = "background: white; padding: 0.5em; text-align: center";
    } catch (error) {
      console.error(error);
    }
  }
});
