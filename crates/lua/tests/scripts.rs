//! Scripts return the replies recorded from `redis-server` 8.8.0 in `tests/scripts`.

use pontoon_lua::Interpreter;

use crate::common::{data::Data, files, run, show};

#[test]
fn scripts_reply_as_in_redis() {
    let mut interpreter = Interpreter::new();
    let mut wrong = Vec::new();
    for (path, cases) in files() {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let mut data = Data::default();
        for case in cases {
            let reply = show(&run(&mut interpreter, &case.script, &mut data));
            if reply != case.reply {
                wrong.push(format!("{name}: {}\n  Redis  {}\n  here   {reply}\n", case.script, case.reply));
            }
        }
    }
    assert!(wrong.is_empty(), "{} replies differ:\n{}", wrong.len(), wrong.join("\n"));
}
