//! Doctor rules for the archive. The thresholds match `packaging/alerts.yaml`.

use std::time::Duration;

use pontoon_admin::{Archiver, Cause, Problem};

use super::{DAY_S, ago, span};

const LAG_MAX: Duration = Duration::from_secs(60);
/// A gap is reported for this long.
const GAP_AGE_MAX: Duration = Duration::from_secs(DAY_S);

/// The state of an archive, by the cluster's clock.
#[derive(Debug, Default)]
pub(crate) struct ArchiveState {
    /// Age of the oldest log entry that the archive can't restore.
    pub(crate) lag: Duration,
    /// Time since the archiver has last found a gap or a corrupt object. `None`: it never has.
    pub(crate) gap_age: Option<Duration>,
    pub(crate) archivers: Vec<Archiver>,
    /// The cluster's feature level, or the next one once all servers support it.
    pub(crate) needed_level: u32,
}

impl ArchiveState {
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut add = |cause, sentence, command| problems.push(Problem::new(cause, sentence, command));
        if self.lag > LAG_MAX {
            let sentence =
                format!("The archive is {} behind: start the archiver, or check its log.", span(self.lag));
            add(Cause::LateArchive, sentence, "pontoon archive URL");
        }
        if let Some(age) = self.gap_age.filter(|age| *age < GAP_AGE_MAX) {
            let sentence = format!(
                "The archive has a gap or a corrupt object (found {} ago), so some points in time may not be \
                 restorable. Check the archiver's log.",
                ago(age)
            );
            add(Cause::ArchiveGap, sentence, "pontoon verify URL");
        }
        let level = self.needed_level;
        let outdated = self.archivers.iter().filter(|archiver| archiver.feature_level_max < level);
        if let Some(names) = Archiver::name_all(outdated) {
            let sentence = format!(
                "The {names} can't make base backups at feature level {level}: restart every archiver with \
                 the servers' version of Pontoon."
            );
            add(Cause::OutdatedArchiver, sentence, "pontoon archive URL");
        }
        if let Some(names) =
            Archiver::name_all(self.archivers.iter().filter(|archiver| archiver.is_base_failing))
        {
            let sentence = format!(
                "The {names} failed to store a base backup. Until a retry succeeds, restores get slower and \
                 the archive keeps growing. Check the archiver's log."
            );
            add(Cause::FailingBaseBackup, sentence, "pontoon history URL");
        }
        if let Some(names) =
            Archiver::name_all(self.archivers.iter().filter(|archiver| archiver.is_retention_failing))
        {
            let sentence = format!(
                "The {names} failed to enforce --retention. Until a retry succeeds, the archive keeps \
                 growing and deleted data stays in it. Check the archiver's log."
            );
            add(Cause::FailingRetention, sentence, "pontoon history URL");
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minute_of_lag_or_a_gap_in_the_last_day_is_a_problem() {
        let causes = |lag_s, gap_s: Option<u64>| {
            let state = ArchiveState {
                lag: Duration::from_secs(lag_s),
                gap_age: gap_s.map(Duration::from_secs),
                ..ArchiveState::default()
            };
            state.problems().into_iter().map(|problem| problem.cause).collect::<Vec<_>>()
        };
        assert_eq!(causes(61, Some(DAY_S - 1)), [Cause::LateArchive, Cause::ArchiveGap]);
        assert!(causes(60, Some(DAY_S)).is_empty() && causes(0, None).is_empty());
    }
}
