/**
 * The view "Learn": lessons and challenges, one step at a time, beside the timeline of their key.
 * The address contains the progress, as `#learn/LESSON/STEP/GUESS/RUN`, so a lesson continues when
 * the page moves to another node. The check of a challenge is the step after its last one.
 *
 * @typedef {import("../types").Lesson} Lesson @typedef {import("../types").StepRun} StepRun
 */
import { button, el, empty, replace } from "../dom.js";
import { counted, duration, state } from "../format.js";
import { nameOf, shown } from "../names.js";
import { move, now, order, receive, send, warn } from "./control.js";
import * as picture from "./picture.js";
import { Player } from "./player.js";
import * as setup from "./setup.js";
import { inline } from "./words.js";
import { Workbench } from "./workbench.js";

const POLL_MS = 300;
/** A command that ends a node, and the number of the node. */
const ENDING = /\b(?:kill|pause|stop|leave) n?(\d+)/g;

const parts = {};
/** @type {Lesson[] | undefined} */
let lessons;
/** The progress. `run` is 0 before the step runs, and `guess` is -1 before a guess. */
let at = {}, last = "all", isBusy = false, poll;
/** The latest run of a step of this lesson, which may be unfinished. @type {StepRun | undefined} */
let latest;
/** The key of the timeline, when the lesson began, and the number of revealed hints. */
let attempt = {};
/** The offer on the page, as JSON. */
let offered;

export function build(root) {
  parts.root = root;
  parts.picture = picture.create();
  parts.player = new Player("When a step reads or writes the key, this picture shows what each node stores.");
  for (const name of ["top", "step", "goal"]) parts[name] = el("div", { class: "lesson" });
  parts.titles = [el("h2", {}), el("h2", {})];
  parts.split = el("div", { class: "split" }, parts.step, el("section", { class: "panel beside" }, parts.titles[0], parts.player.root, parts.picture));
  parts.bench = new Workbench("learn", [parts.titles[1]], parts.goal);
  root.append(parts.top, parts.split, parts.bench.root);
}

/** @param {string} rest of the address */
export function show(rest) {
  now.redraw = () => {
    picture.draw(parts.picture);
    if (isSolving()) parts.bench.draw();
    else parts.player.refresh();
    if (JSON.stringify(need()) !== offered) draw();
  };
  last = rest || last;
  const [lesson, step = 1, guess = 0, run = 0] = last.split("/").map(Number);
  if (lesson !== at.lesson || (step === 1 && !run)) [latest, attempt] = [undefined, { hints: 0 }];
  at = { lesson, step: step - 1, guess: guess - 1, run };
  history.replaceState(null, "", `#learn/${last}`);
  draw();
  now.redraw();
  fetchMissing();
}

/** @param {import("../types").Snapshot} snapshot */
export function update(snapshot) {
  receive(snapshot);
  now.redraw();
  fetchMissing();
  findKey();
}

const change = ({ step = at.step, guess = at.guess, run = at.run }) => show(`${at.lesson}/${step + 1}/${guess + 1}/${run}`);
const current = () => lessons?.find(({ number }) => number === at.lesson);
const isSolving = () => !!current()?.challenge && at.step === current().steps.length;
const started = () => (latest?.run === at.run ? latest : undefined);
const finished = () => (started()?.running ? undefined : started());
/** The changes that must come before the first guess. */
const need = () => (at.step === 0 && (!at.run || finished()?.error) ? setup.needed() : undefined);

/** Fetches the lessons, or the result of the step that runs. */
async function fetchMissing() {
  // After a move to another node, the previous step's result tells when the lesson began.
  const isComplete = at.run ? finished() : at.step === 0 || latest;
  if (isBusy || (lessons && isComplete)) return;
  const { lesson, run, step } = at, wantsLessons = !lessons;
  isBusy = true;
  clearTimeout(poll);
  const { ok, status, body, problem } = await send({ do: wantsLessons ? "lessons" : "step-result" });
  isBusy = false;
  // Without a status, a step may have ended this node.
  if (!ok) return status && warn(problem.detail);
  poll = setTimeout(fetchMissing, POLL_MS);
  if (wantsLessons) lessons = body;
  else {
    if (run !== at.run || lesson !== at.lesson || (run && JSON.stringify(body) === JSON.stringify(latest))) return;
    if (body?.lesson === lesson) attempt.since = body.since_ms ?? undefined;
    if (body?.renamed) lessons[body.lesson - 1] = body.renamed;
    // Each `a3 dev` counts its runs from 1.
    const isOurs = body?.run === run && body.lesson === lesson && body.step === step;
    latest = isOurs ? body : run ? { run, error: "The result of this step is no longer available." } : {};
  }
  if (!parts.root.hidden) draw();
}

/** A user's own lesson may name no key. It then shows the one that it used last. */
async function findKey() {
  if (!attempt.since || current()?.key !== null) return;
  const newest = (await send({ do: "keys" })).body?.[0];
  if (!(newest?.at_ms >= attempt.since) || newest.path === attempt.key) return;
  attempt.key = newest.path;
  openTimeline();
}

function openTimeline() {
  const key = current()?.key ? nameOf(current().key) : attempt.key;
  for (const title of parts.titles) replace(title, "Timeline", key && " of ", key && el("code", {}, shown(key)));
  if (isSolving()) parts.bench.open(key, attempt.since);
  // Before the first step, the timeline of an earlier attempt would give the answer away.
  else parts.player.open(attempt.since && key, attempt.since);
}

/** Runs the current step, or the check of a challenge. @param {Event} event */
async function start({ target: pressed }) {
  pressed.disabled = true;
  const ending = (current().steps[at.step]?.commands ?? []).flatMap(({ line }) => [...line.matchAll(ENDING)].map(found => Number(found[1])));
  const next = (now.dev.step?.run ?? 0) + 1, endsOwn = ending.includes(now.own);
  const { ok, status, body } = await order({ do: "step", lesson: at.lesson, step: at.step });
  // The step may end this node before it responds.
  if (!ok && (status || !endsOwn)) return draw();
  change({ run: body?.step.run ?? next });
  if (endsOwn) move(ending, "step");
}

function draw() {
  offered = JSON.stringify(need());
  const lesson = current(), focused = document.activeElement, hadFocus = focused === document.body || focused.closest(".lesson");
  parts.split.hidden = !lesson?.steps[at.step];
  parts.bench.root.hidden = !isSolving();
  replace(parts.step, !parts.split.hidden && (offered ? setup.offer(need()) : slide(lesson, finished())));
  replace(parts.goal, isSolving() && goal(lesson, finished()));
  openTimeline();
  const shownSlide = parts.root.querySelector(".slide");
  replace(parts.top, !shownSlide && (lessons ? contents() : empty("Loading the lessons …")));
  if (!shownSlide) return;
  shownSlide.prepend(el("div", { class: "head" }, el("h2", {}, `${lesson.number}. ${lesson.title}`),
    !lesson.challenge && el("span", { class: "quiet" }, `Step ${at.step + 1} of ${lesson.steps.length}`), el("a", { href: "#learn/all" }, "All lessons")));
  shownSlide.tabIndex = -1;
  if (at.run) shownSlide.lastChild.scrollIntoView({ block: "nearest" });
  else if (at.guess < 0) scrollTo(0, 0);
  if (hadFocus) (shownSlide.querySelector(".primary:enabled") ?? shownSlide).focus({ preventScroll: true });
}

function contents() {
  const groups = [
    ["Lessons", "Guess first, then see what happens. Each lesson takes about three minutes on this cluster, and starts by healing all faults.", lessons.filter(one => !one.own && !one.challenge)],
    ["Challenges", "Send requests and inject faults until the timeline proves that you have reached the goal.", lessons.filter(one => !one.own && one.challenge)],
    ["Your own lessons", "To add one, start the cluster with `a3 dev --lesson FILE`.", lessons.filter(one => one.own)],
  ];
  const link = ({ number, title }) => el("li", {}, el("a", { class: "panel", href: `#learn/${number}` }, el("b", {}, number), title));
  return el("div", {}, ...groups.flatMap(([title, about, all]) => [el("h2", {}, title), el("p", { class: "said" }, ...inline(about)), el("ol", { class: "lessons" }, ...all.map(link))]));
}

const marked = line => inline(line, current().words);
const paragraphs = all => all.split("\n\n").filter(Boolean).map(line => el("p", {}, ...marked(line)));
const restart = () => button("Start again", () => show(String(at.lesson)), { class: "link" });

/** The goal of a challenge, its hints, and the verdict of its check. @param {Lesson} lesson @param {StepRun} [run] */
function goal(lesson, run) {
  const { hints } = lesson.challenge, passed = run?.result?.passed, [label, action] = onward(lesson, run);
  const hint = (line, index) => el("p", { class: "hint" }, el("strong", {}, `Hint ${index + 1} of ${hints.length}: `), ...marked(line));
  const revealed = el("div", { class: "result", "aria-live": "polite" }, ...hints.slice(0, attempt.hints).map(hint));
  const reveal = ({ target }) => {
    revealed.append(hint(hints[attempt.hints], attempt.hints++));
    target.disabled = attempt.hints === hints.length;
    if (target.disabled) target.previousSibling.focus();
  };
  return el("section", { class: "panel slide" }, ...paragraphs(lesson.challenge.goal), !passed && revealed,
    el("div", { class: "result", role: "status" },
      run && el("p", { class: "verdict" }, passed ? state("ok", "Check passed.") : state("warn", "The last check failed."), " ", ...marked(run.error ?? run.result.verdict)),
      ...(passed ? paragraphs(lesson.end) : [])),
    el("div", { class: "row" }, button(label, action, { class: "primary", disabled: !action }),
      !passed && button("Hint", reveal, { disabled: attempt.hints === hints.length }), restart()));
}

/** @param {Lesson} lesson @param {StepRun} [run] */
function slide(lesson, run) {
  const step = lesson.steps[at.step], { question } = step, passed = run?.result?.passed, isLast = at.step + 1 === lesson.steps.length && !lesson.challenge;
  const option = (line, guess) => el("button", { type: "button", class: passed && guess === question.answer && "right", "aria-pressed": String(guess === at.guess), disabled: !!at.run, onclick: () => change({ guess }) }, ...marked(line).map(part => (part.matches?.(".term") ? part.textContent : part)));
  const mustGuess = question && at.guess < 0, [label, action] = onward(lesson, run);
  return el("section", { class: "panel slide" }, ...paragraphs(step.text),
    question && el("div", { class: "guess", role: "group", "aria-label": "Your guess" }, el("h3", {}, ...marked(question.text)), ...question.options.map(option)),
    el("pre", { class: "value terminal", tabindex: 0 }, ...transcript(step, started())),
    el("div", { class: "result", role: "status" },
      run && !passed && el("p", { class: "hint" }, run.error ?? `The lesson expected "${run.result.commands.at(-1).missing}". ${run.result.verdict ?? "Has a fault or another client changed the cluster?"}`),
      passed && question && el("p", { class: "verdict" }, ...(at.guess === question.answer ? [state("ok", "You guessed right.")] : [state("warn", "Not quite."), " The right answer is “", ...marked(question.options[question.answer]), "”."])),
      ...(passed ? paragraphs(`${step.why}\n\n${isLast ? lesson.end : ""}`) : [])),
    el("div", { class: "row" }, button(label, action, { class: "primary", disabled: !action || mustGuess }),
      mustGuess && el("span", { class: "quiet" }, "Guess first."),
      at.step > 0 && restart()));
}

/** The label and the action of the main button. @param {Lesson} lesson @param {StepRun} [run] */
function onward(lesson, run) {
  if (at.run && !run) return ["Running …"];
  if (!run?.result?.passed) return [isSolving() ? "Check" : run ? "Run again" : "Run", start];
  if (lesson.steps[at.step + 1] || (lesson.challenge && !isSolving())) return ["Next", () => change({ step: at.step + 1, guess: -1, run: 0 })];
  const isLast = lesson === lessons.at(-1);
  return [isLast ? "All lessons" : "Next lesson", () => (location.hash = `learn/${isLast ? "all" : lesson.number + 1}`)];
}

/** The commands of a step and their output, including all tries of a command that waits. @param {StepRun} [run] */
function transcript(step, run) {
  const printed = output => output?.trim() && `${output.trimEnd()}\n`, remark = line => el("i", {}, `# ${line}\n`);
  return step.commands.flatMap(({ line }, index) => {
    const { output, earlier = [], elapsed_ms: elapsed, missing } = run?.result?.commands[index] ?? {};
    return [el("b", {}, `$ ${line}\n`),
      ...earlier.flatMap(one => [remark(`${counted(one.tries, "try", "tries")}:`), printed(one.output)]),
      earlier.length > 0 && remark(`after ${duration(elapsed)}:`), printed(output), missing && run.running && remark("trying again …")];
  });
}
