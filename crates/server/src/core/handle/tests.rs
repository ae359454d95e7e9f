//! The ids and permits of client handles.

use std::time::Duration;

use tokio::runtime::Handle;

use super::*;
use crate::core::{Inbox, admission::Admission};

#[tokio::test]
async fn a_write_that_is_never_submitted_frees_its_permit() {
    let (inbox, _events) = Inbox::new(0);
    let core = CoreHandle::new(vec![Reactor::start(Handle::current(), inbox)]);
    let mut handle = core.connect();
    let admission = Admission::new(1, Duration::MAX);
    let add = |handle: &mut ClientHandle| {
        let permit = admission.try_admit(1).expect("the permit is free");
        handle.add(7, Request::Plain(Command::set("k", "v")), Some(permit));
    };
    add(&mut handle);
    assert_eq!(handle.submit(), Err(vec![(7, Answer::NotExecuted(NotExecuted::Busy(Overload::Inbox)))]));
    add(&mut handle);
    drop(handle);
    add(&mut core.connect());
}

#[tokio::test]
async fn a_connection_keeps_its_id_when_ids_wrap_around() {
    let (inbox, _events) = Inbox::new(1);
    let core = CoreHandle::new(vec![Reactor::start(Handle::current(), inbox)]);
    let first = core.connect();
    core.shared.last_connection.store(0, Ordering::Relaxed);
    let second = core.connect();
    assert_eq!((first.id(), second.id()), (1, 2));
    drop(first);
    core.shared.last_connection.store(0, Ordering::Relaxed);
    assert_eq!(core.connect().id(), 1);
}
