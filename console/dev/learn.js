/**
 * The view "Learn": the built-in lessons, one step at a time. The address has the whole progress,
 * as `#learn/LESSON/STEP/GUESS/RUN`, so a lesson continues when the page moves to another node.
 *
 * @typedef {import("../types").Lesson} Lesson @typedef {import("../types").StepRun} StepRun
 */
import { button, el, empty, panel, replace } from "../dom.js";
import { state } from "../format.js";
import { move, now, order, receive, send, warn } from "./control.js";
import * as picture from "./picture.js";
import * as setup from "./setup.js";
import { diagram } from "./trace.js";
import { inline } from "./words.js";

const POLL_MS = 300;
/** A command that ends a node, and the number of the node. */
const ENDING = /\b(?:kill|pause|stop|leave) n?(\d+)/g;
/** The diagram that --trace prints. */
const PRINTED_TRACE = /\n*^ +ms +n\d.*(\n +\d+\.\d .*)+/m;

const parts = {};
/** @type {Lesson[] | undefined} */
let lessons;
/** The progress. `run` is 0 before the step runs, and `guess` is -1 before a guess. */
let at = {}, last = "all", isBusy = false, poll;
/** The finished runs of this lesson's steps. @type {StepRun[]} */
let runs = [];
/** The offer on the page, as JSON. */
let offered;

export function build(root) {
  parts.root = root;
  parts.picture = picture.create();
}

/** @param {string} rest of the address */
export function show(rest) {
  now.redraw = () => {
    picture.draw(parts.picture);
    if (JSON.stringify(need()) !== offered) draw();
  };
  last = rest || last;
  const [lesson, step = 1, guess = 0, run = 0] = last.split("/").map(Number);
  if (lesson !== at.lesson || (step === 1 && !run)) runs = [];
  at = { lesson, step: step - 1, guess: guess - 1, run };
  history.replaceState(null, "", `#learn/${last}`);
  draw();
  fetchMissing();
}

/** @param {import("../types").Snapshot} snapshot */
export function update(snapshot) {
  receive(snapshot);
  now.redraw();
  fetchMissing();
}

const change = ({ step = at.step, guess = at.guess, run = at.run }) => show(`${at.lesson}/${step + 1}/${guess + 1}/${run}`);
const finished = () => (runs[at.step]?.run === at.run ? runs[at.step] : undefined);
/** The changes that must come before the first guess. */
const need = () => (at.step === 0 && (!at.run || finished()?.error) ? setup.needed() : undefined);

/** Fetches the lessons, or the result of the step that runs. */
async function fetchMissing() {
  if (isBusy || (lessons && (!at.run || finished()))) return;
  const { lesson, run, step } = at, wantsLessons = !lessons;
  isBusy = true;
  clearTimeout(poll);
  const { ok, status, body, problem } = await send({ do: wantsLessons ? "lessons" : "step-result" });
  isBusy = false;
  // Without a status, a step may have ended this node.
  if (!ok) return status && warn(problem.detail);
  // Each `a3 dev` counts its runs from 1.
  const isOurs = body?.run === run && body.lesson === lesson && body.step === step;
  if (wantsLessons) lessons = body;
  else if (run !== at.run || (isOurs && body.running)) return void (poll = setTimeout(fetchMissing, POLL_MS));
  else runs[step] = isOurs ? body : { run, error: "The result of this step is no longer available." };
  draw();
}

/** @param {import("../types").Step} step @param {HTMLButtonElement} pressed */
async function start(step, pressed) {
  pressed.disabled = true;
  const ending = step.commands.flatMap(({ line }) => [...line.matchAll(ENDING)].map(found => Number(found[1])));
  const next = (now.dev.step?.run ?? 0) + 1, endsOwn = ending.includes(now.own);
  const { ok, status, body } = await order({ do: "step", lesson: at.lesson, step: at.step });
  // The step may end this node before it responds.
  if (!ok && (status || !endsOwn)) return draw();
  change({ run: body?.step.run ?? next });
  if (endsOwn) move(ending);
}

function draw() {
  offered = JSON.stringify(need());
  const lesson = lessons?.find(({ number }) => number === at.lesson), hadFocus = parts.root.contains(document.activeElement) || document.activeElement === document.body;
  if (!lesson?.steps[at.step]) return replace(parts.root, lessons ? contents() : empty("Loading the lessons …"));
  const run = finished(), earlier = lesson.steps.slice(0, at.step).flatMap((step, index) => transcript(step, runs[index]));
  const past = at.step > 0 && el("pre", { class: "value past", tabindex: 0 }, ...earlier);
  replace(parts.root,
    el("div", { class: "head" }, el("h2", {}, `${lesson.number}. ${lesson.title}`), el("span", { class: "quiet" }, `Step ${at.step + 1} of ${lesson.steps.length}`), el("a", { href: "#learn/all" }, "All lessons")),
    el("div", { class: "split" }, offered ? setup.offer(need()) : slide(lesson, run), el("div", {}, panel("The network as it is", parts.picture), past && panel("So far", past))));
  if (past) past.scrollTop = past.scrollHeight;
  if (run) parts.root.querySelector(".slide > .row").scrollIntoView({ block: "nearest" });
  else if (!at.run && at.guess < 0) scrollTo(0, 0);
  if (hadFocus) parts.root.querySelector(".primary:enabled")?.focus({ preventScroll: true });
}

function contents() {
  return el("div", {}, el("h2", {}, "Guess first, then see what happens"),
    el("p", { class: "said" }, "Each lesson takes about three minutes, and runs on this cluster. It first heals all faults."),
    el("ol", { class: "lessons" }, ...lessons.map(({ number, title }) => el("li", {}, el("a", { class: "panel", href: `#learn/${number}` }, el("b", {}, number), title)))));
}

/** @param {Lesson} lesson @param {StepRun} [run] */
function slide(lesson, run) {
  const step = lesson.steps[at.step], { question } = step, passed = run?.result?.passed, isLast = at.step + 1 === lesson.steps.length;
  const marked = line => inline(line, lesson.words), paragraphs = all => all.split("\n\n").filter(Boolean).map(line => el("p", {}, ...marked(line)));
  const option = (line, guess) => el("button", { type: "button", class: passed && guess === question.answer && "right", "aria-pressed": String(guess === at.guess), disabled: !!at.run, onclick: () => change({ guess }) }, ...marked(line));
  const mustGuess = question && at.guess < 0, [label, action] = onward(lesson, run);
  return el("section", { class: "panel slide" }, ...paragraphs(step.text),
    question && el("div", { class: "guess", role: "group", "aria-label": "Your guess" }, el("h3", {}, ...marked(question.text)), ...question.options.map(option)),
    el("pre", { class: "value terminal", tabindex: 0 }, ...transcript(step, run)),
    run?.trace && diagram(run.trace),
    el("div", { class: "result", role: "status" },
      run && !passed && el("p", { class: "hint" }, run.error ?? `The lesson expected "${run.result.commands.at(-1).missing}". Has a fault or another client changed the cluster?`),
      passed && question && el("p", { class: "verdict" }, ...(at.guess === question.answer ? [state("ok", "You guessed right.")] : [state("warn", "Not quite."), " The right answer is “", ...marked(question.options[question.answer]), "”."])),
      ...(passed ? paragraphs(`${step.why}\n\n${isLast ? lesson.end : ""}`) : [])),
    el("div", { class: "row" }, button(label, action, { class: "primary", disabled: !action || mustGuess }),
      mustGuess && el("span", { class: "quiet" }, "Guess first."),
      at.step > 0 && button("Start again", () => show(String(at.lesson)), { class: "link" })));
}

/** The label and the action of the main button. @param {Lesson} lesson @param {StepRun} [run] */
function onward(lesson, run) {
  if (at.run && !run) return ["Running …"];
  if (!run?.result?.passed) return [run ? "Run again" : "Run", ({ target }) => start(lesson.steps[at.step], target)];
  if (lesson.steps[at.step + 1]) return ["Next", () => change({ step: at.step + 1, guess: -1, run: 0 })];
  const isLast = lesson === lessons.at(-1);
  return [isLast ? "All lessons" : "Next lesson", () => (location.hash = `learn/${isLast ? "all" : lesson.number + 1}`)];
}

/** The commands of a step, and their output. A trace is drawn instead of printed. @param {StepRun} [run] */
function transcript(step, run) {
  const traced = run?.trace && step.commands.findLastIndex(({ line }) => line.includes("--trace"));
  return step.commands.flatMap(({ line }, index) => {
    const output = run?.result?.commands[index]?.output ?? "";
    const shown = (index === traced ? output.replace(PRINTED_TRACE, "") : output).trim();
    return [el("b", {}, `$ ${line}\n`), shown && `${shown}\n`];
  });
}
