// Renders the Mermaid diagrams of a page of the site, in the colours of the current theme.
(() => {
    const root = document.documentElement;
    const diagrams = [...document.querySelectorAll("code.language-mermaid")].map((code) => {
        const figure = document.createElement("div");
        figure.className = "diagram";
        code.parentElement.replaceWith(figure);
        return { figure, source: code.textContent };
    });
    let shown;

    async function render() {
        const theme = root.matches(".ayu, .coal, .navy") ? "dark" : "neutral";
        if (theme === shown) return;
        shown = theme;
        mermaid.initialize({ startOnLoad: false, theme });
        for (const [index, { figure, source }] of diagrams.entries()) {
            figure.innerHTML = (await mermaid.render(`diagram-${theme}-${index}`, source)).svg;
        }
    }

    new MutationObserver(render).observe(root, { attributeFilter: ["class"] });
    render();
})();
