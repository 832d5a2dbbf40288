/**
 * The view "Learn": lessons and challenges, one step at a time, beside the timeline of their key.
 * `a3 dev` owns the running lesson and its results. The address, `#learn/LESSON/STEP/GUESS/RUN`,
 * says which step of which run this tab shows. The check of a challenge is the step after its last one.
 *
 * @typedef {import("../types").Lesson} Lesson @typedef {import("../types").StepRun} StepRun
 */
import * as address from "../address.js";
import { button, el, empty, replace } from "../dom.js";
import { counted, duration, state } from "../format.js";
import { nameOf, shown } from "../names.js";
import { move, now, order, receive, send, warn } from "./control.js";
import * as picture from "./picture.js";
import { Player } from "./player.js";
import * as setup from "./setup.js";
import { prose } from "./words.js";
import { Workbench } from "./workbench.js";

const POLL_MS = 300;
/** A command that ends a node, and the number of the node. */
const ENDING = /\b(?:kill|pause|stop|leave) n?(\d+)/g;

const parts = {};
/** @type {Lesson[] | undefined} */
let lessons;
/** The address. `run` is 0 before the first step runs, and `guess` is -1 before a guess. */
let at = {}, last = "all", isFetching = false, isStarting = false, poll;
/** The steps of the run that `a3 dev` reported last, which need not be this tab's. @type {StepRun[]} */
let reported = [];
/** The key of the timeline, and the number of revealed hints. */
let attempt = {};
/** The state of `a3 dev` that the page shows, as JSON. */
let drawn;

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
    if (!isStarting && devState() !== drawn) draw();
  };
  last = rest || last;
  const [lesson, step = 1, guess = 0, run = 0] = last.split("/").map(Number);
  if (lesson !== at.lesson || run !== at.run) attempt = { hints: 0 };
  // A later step depends on the earlier ones, so it exists only within a run.
  if (lesson && !run && step !== 1) return show(String(lesson));
  at = { lesson, step: step - 1, guess: guess - 1, run };
  address.replace(`learn/${last}`);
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

const addressOf = ({ lesson, step, guess, run }) => `${lesson}/${step + 1}/${guess + 1}/${run}`;
const change = changes => show(addressOf({ ...at, ...changes }));
const devState = () => JSON.stringify([need(), now.dev.lesson_run, now.dev.step]);
const hasEnded = () => !!at.run && (at.run !== now.dev.lesson_run || at.lesson !== now.dev.step?.lesson);
/** The reported steps of this tab's run. */
const steps = () => (reported[0]?.run === at.run && !hasEnded() ? reported : []);
const since = () => steps()[0]?.since_ms ?? undefined;
const current = () => lessons && ((steps()[at.step] ?? steps().at(-1))?.renamed ?? lessons.find(({ number }) => number === at.lesson));
const isSolving = () => !hasEnded() && !!current()?.challenge && at.step === current().steps.length;
const finished = () => (started()?.running ? undefined : started());
/** The changes that must come before the first guess. */
const need = () => (at.step === 0 && (!at.run || finished()?.error) ? setup.needed() : undefined);

/** The shown step, once any tab has started it. It counts as running until its report arrives. */
function started() {
  if (!at.run || hasEnded()) return undefined;
  const { step, attempt: newest } = now.dev.step, report = steps()[at.step];
  const isAwaited = at.step === step ? !(report?.attempt >= newest) : at.step < step && !report;
  return isAwaited ? { running: true } : report;
}

/** Whether `reported` has the final result of the step that was started last. */
function isReported() {
  const { step } = now.dev, latest = reported.at(-1);
  return !step || (latest?.run === step.run && latest.attempt >= step.attempt && !latest.running);
}

/** Fetches the lessons, or the results of the running lesson. */
async function fetchMissing() {
  if (isFetching || (lessons && isReported())) return;
  const wantsLessons = !lessons;
  isFetching = true;
  clearTimeout(poll);
  const { ok, status, body, problem } = await send({ do: wantsLessons ? "lessons" : "step-result" });
  isFetching = false;
  // Without a status, a step may have ended this node.
  if (!ok) return status && warn(problem.detail);
  if (parts.root.hidden) return;
  poll = setTimeout(fetchMissing, POLL_MS);
  if (wantsLessons) lessons = body;
  else {
    const all = body ? [...body.earlier, body] : [];
    if (JSON.stringify(all) === JSON.stringify(reported)) return;
    reported = all;
  }
  if (!isStarting) draw();
}

/** A user's own lesson may name no key. It then shows the one that it used last. */
async function findKey() {
  if (!since() || current()?.key !== null) return;
  const newest = (await send({ do: "keys" })).body?.[0];
  if (!(newest?.at_ms >= since()) || newest.path === attempt.key) return;
  attempt.key = newest.path;
  openTimeline();
}

function openTimeline() {
  const key = current()?.key ? nameOf(current().key) : attempt.key;
  for (const title of parts.titles) replace(title, "Timeline", key && " of ", key && el("code", {}, shown(key)));
  if (isSolving()) parts.bench.open(key, since());
  // Before the first step, the timeline of an earlier attempt would give the answer away.
  else parts.player.open(since() && key, since());
}

/** Runs the current step, or the check of a challenge. @param {Event} event */
async function start({ target: pressed }) {
  pressed.disabled = true;
  const ending = (current().steps[at.step]?.commands ?? []).flatMap(({ line }) => [...line.matchAll(ENDING)].map(found => Number(found[1])));
  const from = at, { lesson, step, run } = at, guess = started()?.guess ?? at.guess;
  isStarting = true;
  const { ok, status, body } = await order({ do: "step", lesson, step, run, guess: guess < 0 ? null : guess });
  isStarting = false;
  if (at === from && !parts.root.hidden) change({ run: ok ? body.lesson_run : run });
  // The step may end this node before it responds.
  if (ending.includes(now.own) && (ok || !status)) move(ending, "step");
}

/** Ends this tab's run, which cancels its step, and heals its faults. Another run is left alone. */
async function startAgain() {
  const { lesson, run } = at, isRunning = run && !hasEnded();
  isStarting = true;
  if (isRunning && (await order({ do: "end-lesson", run })).ok) await order({ do: "heal" });
  isStarting = false;
  if (at.run === run && !parts.root.hidden) show(String(lesson));
}

/** Leaves a finished lesson, and heals its faults. @param {number | "all"} next */
function leave(next) {
  order({ do: "heal" });
  location.hash = `learn/${next}`;
}

/** Names an unfinished lesson that this tab does not show, because beginning another one would end it. */
function runningElsewhere() {
  const { step } = now.dev, lesson = step && lessons?.find(({ number }) => number === step.lesson);
  if (!lesson || (step.run === at.run && !hasEnded())) return undefined;
  const latest = reported.at(-1), isLast = step.step === lesson.steps.length - (lesson.challenge ? 0 : 1);
  if (isLast && latest?.run === step.run && latest.result?.passed) return undefined;
  return el("p", { class: "said elsewhere" }, `Lesson ${lesson.number} is in progress. `,
    el("a", { href: `#learn/${addressOf({ ...step, guess: -1 })}` }, "Continue it"), ", or run the first step of any lesson to end it.");
}

const ended = () => el("section", { class: "panel slide" },
  el("p", { role: "status" }, "This run of the lesson has ended. The cluster runs one lesson at a time, for all tabs and terminals."),
  el("div", { class: "row" }, button("Start again", startAgain, { class: "primary" })));

function draw() {
  drawn = devState();
  const lesson = current(), focused = document.activeElement, hadFocus = focused === document.body || focused.closest(".lesson");
  parts.split.hidden = hasEnded() || !lesson?.steps[at.step];
  parts.bench.root.hidden = !isSolving();
  replace(parts.step, !parts.split.hidden && (need() ? setup.offer(need(), () => show(String(at.lesson))) : slide(lesson, finished())));
  replace(parts.goal, isSolving() && goal(lesson, finished()));
  openTimeline();
  replace(parts.top, runningElsewhere(), lesson && hasEnded() && ended());
  const shownSlide = parts.root.querySelector(".slide");
  if (!shownSlide) parts.top.append(lessons ? contents() : empty("Loading the lessons …"));
  if (!shownSlide) return;
  shownSlide.prepend(el("div", { class: "head" }, el("h2", {}, `${lesson.number}. ${lesson.title}`),
    !lesson.challenge && el("span", { class: "quiet" }, `Step ${at.step + 1} of ${lesson.steps.length}`), el("a", { href: "#learn/all" }, "All lessons")));
  shownSlide.tabIndex = -1;
  if (started()) shownSlide.lastChild.scrollIntoView({ block: "nearest" });
  else if (at.guess < 0) scrollTo(0, 0);
  if (hadFocus) (shownSlide.querySelector(".primary:enabled") ?? shownSlide).focus({ preventScroll: true });
}

function contents() {
  const groups = [
    ["Lessons", "Guess first, then see what happens. Each lesson takes about three minutes on this cluster, and starts by healing all faults.", lessons.filter(one => !one.own && !one.challenge)],
    ["Challenges", "Send requests and inject faults until the timeline proves that you have reached the goal.", lessons.filter(one => !one.own && one.challenge)],
    ["Your own lessons", ["To add one, start the cluster with ", el("code", {}, "a3 dev --lesson FILE"), "."], lessons.filter(one => one.own)],
  ];
  const link = ({ number, title }) => el("li", {}, el("a", { class: "panel", href: `#learn/${number}` }, el("b", {}, number), title));
  return el("div", {}, ...groups.flatMap(([title, about, all]) => [el("h2", {}, title), el("p", { class: "said" }, ...[about].flat()), el("ol", { class: "lessons" }, ...all.map(link))]));
}

const marked = nodes => prose(nodes, current().words);
const blocks = nodes => nodes.length > 0 && el("div", { class: "prose" }, ...marked(nodes));
/** Terms and links are left as text, because a button must not contain other controls. */
function buttonText(nodes) {
  const line = el("span", {}, ...prose(nodes));
  for (const part of line.querySelectorAll("a, em")) part.replaceWith(...part.childNodes);
  return line;
}
const restart = () => button("Start again", startAgain, { class: "link" });
const restartNote = run => run?.restarted_n1 && el("p", { class: "quiet" }, "The lesson is over, so n1 was started again. It serves the console's usual address.");

/** The goal of a challenge, its hints, and the verdict of its check. @param {Lesson} lesson @param {StepRun} [run] */
function goal(lesson, run) {
  const { hints } = lesson.challenge, passed = run?.result?.passed, [label, action] = onward(lesson, run);
  const hint = (nodes, index) => el("div", { class: "hint" }, el("strong", {}, `Hint ${index + 1} of ${hints.length}`), blocks(nodes));
  const revealed = el("div", { class: "result", "aria-live": "polite" }, ...hints.slice(0, attempt.hints).map(hint));
  const reveal = ({ target }) => {
    revealed.append(hint(hints[attempt.hints], attempt.hints++));
    target.disabled = attempt.hints === hints.length;
    if (target.disabled) target.previousSibling.focus();
  };
  return el("section", { class: "panel slide" }, blocks(lesson.challenge.goal), !passed && revealed,
    el("div", { class: "result", role: "status" },
      run && el("p", { class: "verdict" }, passed ? state("ok", "Check passed.") : state("warn", "The last check failed."), " ", ...marked(run.error ? [run.error] : run.result.verdict)),
      passed && blocks(lesson.end),
      restartNote(run)),
    el("div", { class: "row" }, button(label, action, { class: "primary", disabled: !action }),
      !passed && button("Hint", reveal, { disabled: attempt.hints === hints.length }), restart()));
}

/** @param {Lesson} lesson @param {StepRun} [run] */
function slide(lesson, run) {
  const step = lesson.steps[at.step], { question } = step, passed = run?.result?.passed, isLast = at.step + 1 === lesson.steps.length && !lesson.challenge;
  const guessed = started()?.guess ?? at.guess;
  const option = (line, guess) => el("button", { type: "button", class: passed && guess === question.answer && "right", "aria-pressed": String(guess === guessed), disabled: !!started(), onclick: () => change({ guess }) }, buttonText(line));
  const mustGuess = question && guessed < 0 && !started(), [label, action] = onward(lesson, run);
  return el("section", { class: "panel slide" }, blocks(step.text),
    question && el("div", { class: "guess", role: "group", "aria-label": "Your guess" }, el("h3", {}, ...marked(question.text)), ...question.options.map(option)),
    el("pre", { class: "value terminal", tabindex: 0 }, ...transcript(step, started())),
    el("div", { class: "result", role: "status" },
      run && !passed && el("p", { class: "hint" }, ...(run.error ? [run.error] : failure(lesson, run.result))),
      passed && question && el("p", { class: "verdict" }, ...(guessed === question.answer ? [state("ok", "You guessed right.")] : [state("warn", "Not quite."), " The right answer is “", ...marked(question.options[question.answer]), "”."])),
      passed && blocks([...step.why, ...(isLast ? lesson.end : [])]),
      restartNote(run)),
    el("div", { class: "row" }, button(label, action, { class: "primary", disabled: !action || mustGuess }),
      mustGuess && el("span", { class: "quiet" }, "Guess first."),
      !!at.run && restart()));
}

/** Says which check of a step has failed. An author also learns its line. @param {Lesson} lesson @param {StepRun["result"]} result */
function failure(lesson, { commands, verdict }) {
  const { missing, missing_line: line } = commands.at(-1), place = lesson.own ? ` on line ${line}` : "";
  return [`The lesson expected "${missing}"${place}. `, ...marked(verdict ?? ["Has a fault or another client changed the cluster?"])];
}

/** The label and the action of the main button. @param {Lesson} lesson @param {StepRun} [run] */
function onward(lesson, run) {
  if (started()?.running) return ["Running …"];
  if (!run?.result?.passed) return [isSolving() ? "Check" : run ? "Run again" : "Run", start];
  if (lesson.steps[at.step + 1] || (lesson.challenge && !isSolving())) return ["Next", () => (location.hash = `learn/${addressOf({ ...at, step: at.step + 1, guess: -1 })}`)];
  const isLast = lesson.number === lessons.length;
  return [isLast ? "All lessons" : "Next lesson", () => leave(isLast ? "all" : lesson.number + 1)];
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
