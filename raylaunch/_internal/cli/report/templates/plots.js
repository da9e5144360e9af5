// Lets Plotly draw the plots of plots.py. The attribute `data-plot` of an element contains the plot as JSON.

// Plotly 7.3 doesn't understand CSS variables, so this function replaces them while the JSON is parsed.
function resolveColor(key, value) {
  const variable = typeof value === "string" && value.match(/^var\((--\w+)\)$/);
  return variable ? getComputedStyle(document.body).getPropertyValue(variable[1]).trim() : value;
}

function drawPlot(element) {
  const { data, layout } = JSON.parse(element.dataset.plot, resolveColor);
  // On a touch screen, dragging scrolls the page until the reader presses the zoom button.
  layout.dragmode = matchMedia("(pointer: coarse)").matches ? false : "zoom";
  Plotly.react(element, data, layout, {
    responsive: true,
    doubleClick: "reset", // codespell:ignore doubleclick
    showTips: false,
    // By default, Plotly 7.3 links to its site, and has a button that uploads the plot to its cloud.
    displaylogo: false,
    modeBarButtons: [["zoom2d", "pan2d", "zoomOut2d", "resetScale2d"]],
  });
}

// Each plot has its own task, so that the first plot appears early, and an error affects no other plot.
function drawPlots() {
  for (const element of document.querySelectorAll("[data-plot]")) {
    setTimeout(() => drawPlot(element));
  }
}

drawPlots();
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawPlots);
