//! Logs how long each step of a change takes. The logs of members and agents together then show
//! where its time goes, and `bench` draws them.

use tokio::time::Instant;

/// One step in progress. Dropping it logs the step, so cancelled work is logged too.
///
/// A span of `tracing` would not do: its end is logged for all libraries or for none.
#[derive(Debug)]
#[must_use = "the step ends when its span is dropped"]
pub struct StepSpan {
    step: String,
    started_at: Instant,
}

impl StepSpan {
    pub fn begin(step: impl Into<String>) -> Self {
        Self {
            step: step.into(),
            started_at: Instant::now(),
        }
    }
}

impl Drop for StepSpan {
    fn drop(&mut self) {
        let ms = self.started_at.elapsed().as_millis();
        tracing::info!(target: "timeline", ms, step = self.step);
    }
}
