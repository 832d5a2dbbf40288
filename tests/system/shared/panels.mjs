// Uses Grafana's own library to compute the text and colors that tiles and timelines display.
// panels.py runs this script where the library is installed, and passes it a JSON file of panels.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const require = createRequire(`${process.cwd()}/`);
// The library needs browser globals while it loads.
const { window } = new (require("jsdom").JSDOM)("", { url: "http://localhost/" });
for (const name of ["window", "document", "navigator", "localStorage"]) globalThis[name] ??= window[name];
const grafana = require("@grafana/data");

const theme = grafana.createTheme();
const COLOURS = new Map(["green", "orange", "red", "blue", "gray"].map((name) => [theme.visualization.getColorByName(name), name]));
const shown = (display, text = grafana.formattedValueToString(display)) => [text, COLOURS.get(display.color) ?? display.color];

function frame(panel, [name, points], step) {
  const made = grafana.createDataFrame({
    fields: [
      { name: "Time", type: "time", values: points.map(([time]) => time * 1000), config: { interval: step * 1000 } },
      {
        name: "Value",
        type: "number",
        values: points.map(([, value]) => Number(value)),
        config: { ...panel.fieldConfig.defaults, displayNameFromDS: name },
      },
    ],
  });
  made.fields[1].display = grafana.getDisplayProcessor({ field: made.fields[1], theme });
  return made;
}

function tile({ fieldConfig, options }, data) {
  const { reduceOptions, textMode } = options;
  const values = grafana.getFieldDisplayValues({ data, fieldConfig, reduceOptions, theme, replaceVariables: (text) => text });
  return values.map(({ display }) => [display.title ?? "", [shown(display, textMode === "name" ? (display.title ?? "") : undefined)]]);
}

// The library does not include Grafana's state timeline, so its rules are reimplemented here.
function timeline({ options }, data, end) {
  return data.map((sparse) => {
    const { config, display, values } = grafana.applyNullInsertThreshold({ frame: sparse, refFieldPseudoMax: end * 1000 }).fields[1];
    // Grafana's `mergeThresholdValues` shows the threshold of a value, and ignores the mappings.
    const byThreshold = (value) => {
      const step = grafana.getActiveThreshold(value, config.thresholds.steps);
      return [`${step.value ?? "-∞"}+`, step.color];
    };
    const isByThreshold = options.mergeValues && config.color.mode === "thresholds";
    const bars = values.filter((value, i) => value !== values[i - 1]);
    const states = bars.map((value) => (isByThreshold && value !== null ? byThreshold(value) : shown(display(value))));
    return [config.displayNameFromDS, states.filter(([text], i) => text !== states[i - 1]?.[0])];
  });
}

const results = JSON.parse(readFileSync(process.argv[2], "utf8")).map(({ panel, series, step, end }) => {
  const data = series.map((one) => frame(panel, one, step));
  return (panel.type === "state-timeline" ? timeline : tile)(panel, data, end);
});
console.log(JSON.stringify(results));
