//! A pool of threads that wait for the disk together. A single thread gets only 1,000 records per
//! second from a disk that answers in a millisecond.
//!
//! Each thread that joins a job invites the next one. So a job whose reads are quick ends before it
//! has woken many threads. (The idle threads of a pool for computations, such as rayon's, spin.)

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Maximum number of threads that work for one call of [`read_in_parallel`], with the caller.
pub const PARALLEL_READS_MAX: usize = 16;

/// Time after which an idle thread ends. The allocator reuses the memory of the records that a
/// thread has read only if that thread reads more, or ends.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// Jobs that want one more thread, each with the number of its threads so far.
static INVITATIONS: Mutex<VecDeque<(Arc<Job>, usize)>> = Mutex::new(VecDeque::new());
static INVITED: Condvar = Condvar::new();

struct Job {
    read: Box<dyn Fn(usize) + Send + Sync>,
    len: usize,
    next: AtomicUsize,
    unfinished: Mutex<usize>,
    finished: Condvar,
}

/// Calls `read` for each item, on this thread and on those of the pool. Returns when all calls have
/// ended. Another thread may drop `read` a moment later.
pub fn read_in_parallel<T: Send + Sync + 'static>(items: Vec<T>, read: impl Fn(&T) + Send + Sync + 'static) {
    let job = Arc::new(Job {
        len: items.len(),
        next: AtomicUsize::new(0),
        unfinished: Mutex::new(items.len()),
        finished: Condvar::new(),
        read: Box::new(move |number| read(&items[number])),
    });
    work(&job, 1);
    INVITATIONS.lock().retain(|(invited, _)| !Arc::ptr_eq(invited, &job));
    job.finished.wait_while(&mut job.unfinished.lock(), |unfinished| *unfinished > 0);
}

/// Reads items until none is left. With this thread, the job has `threads`.
fn work(job: &Arc<Job>, threads: usize) {
    if threads < PARALLEL_READS_MAX && job.next.load(Ordering::Relaxed) + 1 < job.len {
        INVITATIONS.lock().push_back((job.clone(), threads));
        if !INVITED.notify_one() {
            // If a thread can't start, the others do its share.
            let _ = thread::Builder::new().name("pontoon-fetch".into()).spawn(accept_invitations);
        }
    }
    loop {
        let number = job.next.fetch_add(1, Ordering::Relaxed);
        if number >= job.len {
            return;
        }
        (job.read)(number);
        let mut unfinished = job.unfinished.lock();
        *unfinished -= 1;
        if *unfinished == 0 {
            job.finished.notify_one();
        }
    }
}

fn accept_invitations() {
    let mut invitations = INVITATIONS.lock();
    loop {
        if let Some((job, threads)) = invitations.pop_front() {
            MutexGuard::unlocked(&mut invitations, move || work(&job, threads + 1));
        } else if INVITED.wait_for(&mut invitations, IDLE_TIME_MAX).timed_out() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, sync::Barrier};

    use pontoon_watchdog::Watchdog;

    use super::*;

    #[test]
    fn later_jobs_use_the_threads_of_earlier_ones() {
        const JOBS: usize = 100;
        let (_watchdog, readers) = (Watchdog::start(), Arc::new(Mutex::new(Vec::new())));
        for job in 1..=JOBS {
            let (barrier, seen) = (Barrier::new(PARALLEL_READS_MAX), readers.clone());
            read_in_parallel(vec![(); PARALLEL_READS_MAX], move |()| {
                barrier.wait();
                seen.lock().push(thread::current().id());
            });
            assert_eq!(readers.lock().len(), job * PARALLEL_READS_MAX);
        }
        let threads = readers.lock().iter().collect::<HashSet<_>>().len();
        assert!(threads < JOBS * PARALLEL_READS_MAX / 4, "{threads} threads");
    }
}
