//! `a3 learn --check`: runs lessons without questions, and fails if an output differs.

use tokio::time::Instant;

use super::ChosenLesson;
use crate::cli::dev::lessons::lesson::{Lesson, LessonCommand};
use crate::cli::dev::lessons::runner::{CommandResult, LessonRunner};
use crate::cli::{CliError, output};

/// How often a lesson begins at most. It begins again only if the cluster failed to respond.
const ATTEMPTS_MAX: u32 = 3;

struct FailedCheck {
    line_number: usize,
    reason: String,
}

/// Runs the lessons in their order, up to the first one that fails.
pub(super) async fn check(
    runner: &mut LessonRunner,
    lessons: &[ChosenLesson],
) -> Result<(), CliError> {
    for ChosenLesson { lesson, source } in lessons {
        let (began, heading) = (Instant::now(), lesson.heading());
        for attempt in 1.. {
            let mut transcript = String::new();
            let Some(failed) = run(runner, lesson, &mut transcript).await? else { break };
            let reason = format!("{source}:{}: {}", failed.line_number, failed.reason);
            if !runner.is_disturbed || attempt == ATTEMPTS_MAX {
                output::line(&format!("FAILED  {heading}\n{transcript}"))?;
                return Err(CliError::Failed(reason));
            }
            output::note(&format!("{reason}, after a node was unavailable; repeating the lesson"));
        }
        output::line(&format!("ok  {heading} ({:.1} s)", began.elapsed().as_secs_f64()))?;
    }
    Ok(())
}

/// Runs a lesson. A challenge must be unsolved before its solution, and solved after it.
async fn run(
    runner: &mut LessonRunner,
    lesson: &Lesson,
    transcript: &mut String,
) -> Result<Option<FailedCheck>, CliError> {
    runner.begin_lesson().await?;
    for step in &lesson.steps {
        if let Some(failed) = run_step(runner, &step.commands, transcript).await? {
            return Ok(Some(failed));
        }
    }
    let Some(challenge) = &lesson.challenge else { return Ok(None) };
    let failed = |reason| FailedCheck { line_number: challenge.line_number, reason };
    if runner.judge(lesson, challenge).await?.is_solved {
        return Ok(Some(failed("the goal is reached without the solution".into())));
    }
    if let Some(failed) = run_step(runner, &challenge.solution, transcript).await? {
        return Ok(Some(failed));
    }
    let verdict = runner.judge(lesson, challenge).await?;
    Ok((!verdict.is_solved)
        .then(|| failed(format!("the solution misses the goal. {}", verdict.text))))
}

/// Runs commands up to the first failed check, and adds them and their output to the transcript.
async fn run_step(
    runner: &mut LessonRunner,
    step: &[LessonCommand],
    transcript: &mut String,
) -> Result<Option<FailedCheck>, CliError> {
    for (command, result) in step.iter().zip(runner.run_step(step, drop).await?.commands) {
        let CommandResult { line, output, missing, .. } = result;
        transcript.push_str(format!("\n$ {line}\n{output}").trim_end());
        if let Some(missing) = missing {
            let reason = format!("the output does not contain {missing:?}");
            return Ok(Some(FailedCheck { line_number: command.line_number, reason }));
        }
    }
    Ok(None)
}
