//! Tests of the pipeline's bounds, and of postponed reads.

use bytes::BytesMut;
use pontoon_kv::{Database, Reply};

use super::{in_flight_limit::REQUESTS_MAX, *};

fn submit(pipeline: &mut Pipeline, command: Command) -> u32 {
    let request = Request::Plain(command);
    let access = pipeline.access(&request, || Chaining::Never).expect("the request needn't wait");
    pipeline.submit(request, access, Some(Protocol::Resp2), RequestTimer::new(get().spec(), Vec::new())).0
}

fn resume(pipeline: &mut Pipeline, encoded_bytes: usize) -> Vec<(u32, Request)> {
    pipeline.resume(encoded_bytes, Instant::now())
}

fn get() -> Command {
    Command::get("k")
}

fn reads_that_have_room(pipeline: &mut Pipeline) -> Vec<u32> {
    let mut numbers = Vec::new();
    while pipeline.has_room(0) && numbers.len() < REQUESTS_MAX {
        numbers.push(submit(pipeline, get()));
    }
    numbers
}

fn wording(reason: &NotExecuted) -> Reply {
    reply::refusal(reason, true)
}

#[test]
fn requests_in_flight_are_bounded_in_bytes() {
    let mut pipeline = Pipeline::default();
    let value = vec![0; REQUEST_BYTES_MAX as usize];
    let number = submit(&mut pipeline, Command::append("k", value));
    assert!(!pipeline.has_room(0));
    pipeline.answer(number, Answer::Reply(Reply::Integer(1)), wording);
    assert!(pipeline.has_room(0));
}

#[test]
fn unread_replies_are_bounded_in_bytes() {
    let mut pipeline = Pipeline::default();
    assert!(pipeline.has_room(REPLY_BYTES_MAX - 1) && !pipeline.has_room(REPLY_BYTES_MAX));
    pipeline.complete(Reply::Bytes(vec![0; REPLY_BYTES_MAX].into()), Some(Protocol::Resp2));
    assert!(!pipeline.has_room(0));
    pipeline.encode(&mut BytesMut::new());
    assert!(pipeline.has_room(0));
    assert_eq!(pipeline.bytes(), 0);
}

#[test]
fn large_values_limit_the_reads_in_flight() {
    let mut pipeline = Pipeline::default();
    let mut output = BytesMut::new();
    let mut answer_all = |bytes: usize| {
        let numbers = reads_that_have_room(&mut pipeline);
        let value = bytes::Bytes::from(vec![0; bytes]);
        for &number in &numbers {
            pipeline.answer(number, Answer::Reply(Reply::Bytes(value.clone())), wording);
            pipeline.encode(&mut output);
            output.clear();
        }
        numbers.len()
    };
    assert_eq!(answer_all(100), 32, "before the first value");
    answer_all(100);
    assert_eq!(answer_all(4 << 20), REQUESTS_MAX, "small values: only their number counts");
    assert_eq!(answer_all(4 << 20), 8, "large values");
}

#[test]
fn only_a_write_returning_many_values_delays_later_requests() {
    let pop = |count: &'static str| {
        Command::parse(Database::default(), &["LPOP", "k", count].map(Into::into)).expect("a command")
    };
    let mut pipeline = Pipeline { value_bytes: 100, ..Pipeline::default() };
    for _ in 0..100 {
        submit(&mut pipeline, pop("32"));
    }
    assert!(pipeline.has_room(0));
    let number = submit(&mut pipeline, pop("33"));
    pipeline.answer(0, Answer::Reply(Reply::NullArray), wording);
    assert!(!pipeline.has_room(0), "although all values so far were small");
    pipeline.answer(number, Answer::Reply(Reply::NullArray), wording);
    assert!(pipeline.has_room(0));
}

#[test]
fn postponed_reads_and_their_successors_are_retried() {
    let mut pipeline = Pipeline { first: u32::MAX - 1, ..Pipeline::default() };
    let numbers: Vec<u32> = (0..5).map(|_| submit(&mut pipeline, get())).collect();
    let reply = |number| Answer::Reply(Reply::Integer(number));
    let postponed = Answer::NotExecuted(NotExecuted::Postponed);
    pipeline.answer(numbers[0], reply(0), wording);
    pipeline.answer(numbers[1], postponed.clone(), wording);
    pipeline.answer(numbers[2], postponed, wording);
    pipeline.answer(numbers[3], reply(-1), wording);
    assert!(resume(&mut pipeline, 0).is_empty(), "a later read is still in the core");
    pipeline.answer(numbers[4], reply(-1), wording);
    assert!(!pipeline.has_room(0), "no new read overtakes them");

    let resumed: Vec<u32> = resume(&mut pipeline, 0).into_iter().map(|(number, _)| number).collect();
    assert_eq!(resumed, numbers[1..]);
    for (number, reply) in resumed.into_iter().zip((1..).map(reply)) {
        pipeline.answer(number, reply, wording);
    }
    let mut out = BytesMut::new();
    pipeline.encode(&mut out);
    assert_eq!(&out[..], b":0\r\n:1\r\n:2\r\n:3\r\n:4\r\n");
    assert!(pipeline.has_room(0) && pipeline.bytes() == 0);
}

#[test]
fn replies_behind_a_postponed_read_do_not_keep_it_waiting() {
    let mut pipeline = Pipeline::default();
    let numbers: Vec<u32> = (0..2).map(|_| submit(&mut pipeline, get())).collect();
    for number in numbers {
        pipeline.answer(number, Answer::NotExecuted(NotExecuted::Postponed), wording);
    }
    assert!(resume(&mut pipeline, REPLY_BYTES_MAX).is_empty(), "the client must take replies first");
    pipeline.complete(Reply::Bytes(vec![0; REPLY_BYTES_MAX].into()), Some(Protocol::Resp2));
    assert_eq!(resume(&mut pipeline, 0).len(), 1);
    pipeline.answer(0, Answer::Reply(Reply::Nil), wording);
    assert_eq!(resume(&mut pipeline, 0).len(), 1);
}

#[test]
fn request_numbers_wrap_around() {
    let mut pipeline = Pipeline { first: u32::MAX, ..Pipeline::default() };
    let numbers = [(); 2].map(|()| submit(&mut pipeline, Command::append("k", "v")));
    assert_eq!(numbers, [u32::MAX, 0]);
    pipeline.answer(0, Answer::Reply(Reply::Integer(2)), wording);
    pipeline.answer(u32::MAX, Answer::Reply(Reply::Integer(1)), wording);
    let mut out = BytesMut::new();
    pipeline.encode(&mut out);
    assert_eq!(&out[..], b":1\r\n:2\r\n");
}

#[test]
fn a_finished_reply_may_sit_between_postponed_reads() {
    let mut pipeline = Pipeline::default();
    let first = submit(&mut pipeline, get());
    pipeline.complete(Reply::Ok, Some(Protocol::Resp2));
    let numbers = [first, submit(&mut pipeline, get())];
    for number in numbers {
        pipeline.answer(number, Answer::NotExecuted(NotExecuted::Postponed), wording);
    }
    for number in numbers {
        assert_eq!(resume(&mut pipeline, REPLY_BYTES_MAX - 1), [(number, Request::Plain(get()))]);
        pipeline.answer(number, Answer::Reply(Reply::Nil), wording);
        pipeline.encode(&mut BytesMut::new());
    }
    assert!(pipeline.is_empty());
}

#[test]
fn a_local_read_never_overtakes_an_earlier_request() {
    let recent = || Request::RecentRead(get());
    for (earlier, expected) in [
        (recent(), recent()),
        (Request::Plain(get()), Request::Plain(get())),
        (Request::Plain(Command::set("k", "v")), Request::LoggedRead(get())),
    ] {
        let mut pipeline = Pipeline::default();
        let [_, submitted] = [earlier, recent()].map(|request| {
            let access = pipeline.access(&request, || Chaining::Never).unwrap();
            pipeline.submit(request, access, None, RequestTimer::new(get().spec(), Vec::new())).1
        });
        assert_eq!(submitted, expected);
    }
}

#[test]
fn unordered_replies_tell_the_proxy_where_they_belong() {
    let mut pipeline = Pipeline { first: u32::MAX, ..Pipeline::default() };
    let mut output = BytesMut::new();
    let [slow, fast] = [(); 2].map(|()| {
        let request = Request::UnorderedRead { command: get(), is_recent: false };
        let timer = RequestTimer::new(get().spec(), Vec::new());
        pipeline.submit(request, Access::UnorderedRead, Some(Protocol::Resp2), timer).0
    });
    let mut expect = |pipeline: &mut Pipeline, offset, replies: &str| {
        let mut expected = BytesMut::new();
        Notice::Seek(offset).encode(&mut expected);
        expected.extend_from_slice(replies.as_bytes());
        pipeline.encode(&mut output);
        assert_eq!(output.split(), expected);
    };
    pipeline.answer_proxy(fast, Answer::Reply(Reply::Integer(1)), wording);
    pipeline.complete(Reply::Integer(2), Some(Protocol::Resp2));
    expect(&mut pipeline, 1, ":1\r\n:2\r\n");
    pipeline.answer_proxy(slow, Answer::Reply(Reply::Integer(0)), wording);
    expect(&mut pipeline, -3, ":0\r\n");
    pipeline.skip();
    pipeline.complete(Reply::Integer(3), Some(Protocol::Resp2));
    expect(&mut pipeline, 2, ":3\r\n");
    assert_eq!(pipeline.bytes(), 0);
}
