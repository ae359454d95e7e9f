//! Generates random ACL changes.

use bytes::Bytes;

use crate::exec::acl::UserChange;

const NAMES: [&str; 3] = ["default", "anna", "bob"];

const RULES: &str = "\
    on,off,nopass,resetpass,>a,>b,<a,\
    ~*,~a,~b,%R~*,%W~*,%RW~*,%R~a,%W~a,%W~b,allkeys,resetkeys,\
    &*,&a,&b,allchannels,resetchannels,\
    +@all,-@all,+@string,-@string,+@read,-@read,+@admin,+get,-GET,+get|a,-get|a,+set,-set,\
    allcommands,nocommands,reset,(~a),+";

/// Draws a random change. `below(n)` returns a random number below `n`.
pub fn user_change(below: &mut dyn FnMut(u64) -> u64) -> UserChange {
    let name = Bytes::from(NAMES[below(3) as usize]);
    let kind = below(12);
    if kind == 0 {
        return UserChange::Delete { names: vec![name] };
    }
    let known: Vec<&'static str> = RULES.split(',').collect();
    let rules = (0..below(7)).map(|_| known[below(known.len() as u64) as usize].into()).collect();
    if kind == 1 { UserChange::Create { name, rules } } else { UserChange::Set { name, rules } }
}
