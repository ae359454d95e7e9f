//! Threads that do the core's disk work.

use std::fmt::Display;

use tokio::sync::mpsc::UnboundedReceiver;

use super::Fatal;

/// Performs the jobs of one thread, in order.
pub(crate) trait Worker {
    type Job;
    /// A failure of this machine. It stops the server.
    type Error: Display;
    const JOBS_MAX: usize;

    /// Performs a batch of jobs and reports the results to the core.
    fn perform(&mut self, jobs: Vec<Self::Job>) -> Result<(), Self::Error>;
}

/// Performs jobs until all senders are dropped or a job fails.
///
/// (The queue is tokio's, because a thread that waits for it sleeps immediately. With a queue of
/// crossbeam or the standard library, the thread first yields about ten times, which costs other
/// threads time on a machine with few cores.)
pub(crate) fn perform_all<W: Worker>(mut worker: W, mut jobs: UnboundedReceiver<W::Job>, fatal: &Fatal) {
    loop {
        let mut batch = Vec::new();
        if jobs.blocking_recv_many(&mut batch, W::JOBS_MAX) == 0 {
            return;
        }
        if let Err(error) = worker.perform(batch) {
            return fatal.report(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    /// Fails at job 0.
    struct Recorder<'a>(&'a mut Vec<Vec<u32>>);

    impl Worker for Recorder<'_> {
        type Job = u32;
        type Error = &'static str;
        const JOBS_MAX: usize = 2;

        fn perform(&mut self, jobs: Vec<u32>) -> Result<(), &'static str> {
            let failed = jobs.contains(&0);
            self.0.push(jobs);
            if failed { Err("job 0 failed") } else { Ok(()) }
        }
    }

    fn run(jobs: impl IntoIterator<Item = u32>) -> (Vec<Vec<u32>>, Option<String>) {
        let (sender, queue) = unbounded_channel();
        jobs.into_iter().for_each(|job| sender.send(job).expect("there is a receiver"));
        drop(sender);
        let (fatal, failed) = crossbeam_channel::bounded(1);
        let mut batches = Vec::new();
        perform_all(Recorder(&mut batches), queue, &Fatal(fatal));
        (batches, failed.try_recv().ok())
    }

    #[test]
    fn jobs_are_performed_in_order_until_the_senders_are_gone() {
        assert_eq!(run([1, 2, 3]), (vec![vec![1, 2], vec![3]], None));
    }

    #[test]
    fn no_job_is_performed_after_a_failure() {
        assert_eq!(run([1, 0, 3]), (vec![vec![1, 0]], Some("job 0 failed".to_string())));
    }
}
