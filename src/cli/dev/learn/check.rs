//! `a3 learn --check`: runs lessons without questions, and fails if an output differs.

use tokio::time::Instant;

use super::ChosenLesson;
use crate::cli::dev::lessons::lesson::Lesson;
use crate::cli::dev::lessons::runner::{CommandResult, LessonRunner};
use crate::cli::{CliError, output};

/// How often a lesson begins at most. It begins again only if the cluster failed to respond.
const ATTEMPTS_MAX: u32 = 3;

struct FailedCheck {
    /// The commands of the lesson up to the failed one, with their output.
    transcript: String,
    line_number: usize,
    missing: String,
}

/// Runs the lessons in their order, up to the first one that fails.
pub(super) async fn check(
    runner: &mut LessonRunner,
    lessons: &[ChosenLesson],
) -> Result<(), CliError> {
    for ChosenLesson { lesson, source } in lessons {
        let (began, heading) = (Instant::now(), lesson.heading());
        for attempt in 1.. {
            let Some(failed) = run(runner, lesson).await? else { break };
            let FailedCheck { transcript, line_number, missing } = failed;
            let reason = format!("{source}:{line_number}: the output does not contain {missing:?}");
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

async fn run(runner: &mut LessonRunner, lesson: &Lesson) -> Result<Option<FailedCheck>, CliError> {
    runner.begin_lesson().await?;
    let mut transcript = String::new();
    for step in &lesson.steps {
        let results = runner.run_step(step).await?.commands;
        for (command, result) in step.commands.iter().zip(results) {
            let CommandResult { line, output, missing, .. } = result;
            transcript.push_str(format!("\n$ {line}\n{output}").trim_end());
            if let Some(missing) = missing {
                return Ok(Some(FailedCheck {
                    transcript,
                    line_number: command.line_number,
                    missing,
                }));
            }
        }
    }
    Ok(None)
}
