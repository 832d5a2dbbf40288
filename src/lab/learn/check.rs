//! `a3 learn --check`: runs lessons unattended, and fails if any output is not as expected.

use tokio::time::Instant;

use super::ChosenLesson;
use crate::lab::lessons::lesson::{Lesson, LessonCommand};
use crate::lab::lessons::runner::{CommandResult, LessonRunner};
use crate::toolkit::{CliError, output};

/// How many times a lesson is tried. It is retried only if the cluster was unavailable.
const LESSON_ATTEMPTS_MAX: u32 = 3;

struct FailedCheck {
    line_number: usize,
    reason: String,
}

/// Runs the lessons in order, stopping at the first failure.
pub(super) async fn check(
    runner: &mut LessonRunner,
    lessons: &[ChosenLesson],
) -> Result<(), CliError> {
    for ChosenLesson { lesson, source } in lessons {
        let started_at = Instant::now();
        let heading = lesson.heading();

        for attempt in 1.. {
            let mut transcript = String::new();
            let Some(failure) = run(runner, lesson, &mut transcript).await? else { break };
            runner.fail_if_replaced().await?;

            let reason = format!("{source}:{}: {}", failure.line_number, failure.reason);
            if !runner.was_unavailable || attempt == LESSON_ATTEMPTS_MAX {
                output::print_line(&format!("FAILED  {heading}\n{transcript}"))?;
                if let Some(advice) = runner.clock_advice(lesson).await {
                    output::print_note(&advice);
                }
                return Err(CliError::Failed(reason));
            }
            output::print_note(&format!(
                "{reason}; repeating the lesson because a node was unavailable"
            ));
        }

        output::print_line(&format!(
            "ok  {heading} ({:.1} s)",
            started_at.elapsed().as_secs_f64()
        ))?;
    }
    Ok(())
}

/// Runs a lesson and returns its first failed check. For a challenge, verifies that the goal is
/// reached after the sample solution has run, but not before.
async fn run(
    runner: &mut LessonRunner,
    lesson: &Lesson,
    transcript: &mut String,
) -> Result<Option<FailedCheck>, CliError> {
    runner.take_over().await;
    runner.begin_lesson().await?;
    for step in &lesson.steps {
        let commands = runner.renaming().step(step).commands;
        if let Some(failure) = run_step(runner, &commands, transcript).await? {
            return Ok(Some(failure));
        }
        runner.finish_step(lesson, step).await?;
    }

    let Some(challenge) = &lesson.challenge else { return Ok(None) };
    let failure = |reason| FailedCheck { line_number: challenge.line_number, reason };
    if runner.evaluate_goal(lesson, challenge).await?.is_solved {
        return Ok(Some(failure(
            "the challenge's goal was reached before its solution ran".into(),
        )));
    }

    let solution = runner.renaming().challenge(challenge).solution;
    if let Some(failure) = run_step(runner, &solution, transcript).await? {
        return Ok(Some(failure));
    }
    let verdict = runner.evaluate_goal(lesson, challenge).await?;
    if verdict.is_solved {
        return Ok(None);
    }
    Ok(Some(failure(format!("the solution does not reach the goal. {}", verdict.text))))
}

/// Runs commands up to the first failed check, and adds them and their output to the transcript.
async fn run_step(
    runner: &mut LessonRunner,
    step: &[LessonCommand],
    transcript: &mut String,
) -> Result<Option<FailedCheck>, CliError> {
    let results = runner.run_step(step, |_| {}).await?.commands;

    for CommandResult { line, output, missing, missing_line, .. } in results {
        transcript.push_str(format!("\n$ {line}\n{output}").trim_end());
        if let Some(missing) = missing {
            let reason = format!("the output does not contain {missing:?}");
            return Ok(Some(FailedCheck { line_number: missing_line, reason }));
        }
    }
    Ok(None)
}
