//! Checks that the [recorded logs](crate::replay) exist and leave nothing out.

use std::{collections::BTreeSet, fs};

use pontoon_kv::{
    Change, FeatureLevel, Levels, Proposal, Proposals, Setting,
    registry::{CommandTree, by_number},
};

use crate::{
    common::*,
    replay::{
        files,
        log::{Line, Parser},
    },
};

/// Lists the functions that are available to a script, or to a library while it's being loaded.
const LUA_FUNCTIONS: &str = "#!lua name=functions
    local redis_on_load = redis
    redis.register_function('list', function()
        local names = {}
        local function visit(prefix, library)
            for name, value in pairs(library) do
                if type(value) == 'function' then names[#names + 1] = prefix .. name end
                if type(value) == 'table' and name ~= '_G' and name ~= 'server' then
                    visit(prefix .. name .. '.', value)
                end
            end
        end
        visit('', _G)
        visit('redis.', redis_on_load)
        return names
    end)";

#[test]
fn the_frozen_levels_are_those_with_a_recorded_log() {
    // Counting the logs on disk makes this fail if a level is removed from the table.
    let recorded = (1..).map(FeatureLevel).take_while(|level| !files(*level).is_empty());
    let frozen = FeatureLevel::all().filter(|level| level.rules().is_frozen);
    assert_eq!(Vec::from_iter(frozen), Vec::from_iter(recorded), "see docs/internals/formats.md");
}

#[test]
fn only_the_newest_level_of_an_unreleased_version_is_open() {
    let newest_version = include_str!("../../../CHANGELOG.md").lines().find(|line| line.starts_with("## "));
    let is_release = !newest_version.unwrap().contains("unreleased");
    for level in FeatureLevel::all().filter(|level| is_release || *level < Levels::KNOWN.highest) {
        assert!(level.rules().is_frozen, "freeze level {level}, as described in docs/internals/formats.md");
    }
}

#[test]
fn a_recorded_log_uses_every_command_and_setting() {
    for (level, log) in logs() {
        let (mut parser, mut used) = (Parser::default(), BTreeSet::new());
        for line in log.lines() {
            let Some(Line::Entry(entry)) = parser.parse(line) else { continue };
            for proposal in Proposals::decode(entry.data).unwrap_or_default() {
                match proposal {
                    Proposal::Server { command, .. } => used.extend([bytes(command.spec().name)]),
                    Proposal::Admin { change: Change::Set { settings }, .. } => {
                        used.extend(settings.into_iter().map(|(name, _)| name));
                    }
                    _ => {}
                }
            }
        }
        let commands = (0..=u16::MAX).filter_map(by_number).filter(|spec| spec.since <= level);
        let commands = commands.flat_map(|spec| match spec.subcommands() {
            [] => std::slice::from_ref(spec),
            subcommands => subcommands,
        });
        let settings = Setting::ALL.map(|setting| (setting.name(), setting.since()));
        let all = commands.map(|spec| (spec.name, spec.since)).chain(settings);
        let missing = all.filter(|(name, since)| *since <= level && !used.contains(name.as_bytes()));
        assert_none_missing(level, &missing.map(|(name, _)| name).collect::<Vec<_>>());
    }
}

#[test]
fn a_recorded_log_calls_every_lua_function() {
    for (level, log) in logs() {
        let mut group = Group::at_level(level);
        group.execute(words(&["FUNCTION", "LOAD", LUA_FUNCTIONS]));
        let names: Vec<_> = elements(group.run("FCALL list 0")).into_iter().map(string).collect();
        let mut names: Vec<_> = names.iter().map(|name| str::from_utf8(name).unwrap()).collect();
        for name in ["pairs", "string.rep", "redis.call", "redis.register_function"] {
            assert!(names.contains(&name), "{name} wasn't found");
        }
        let is_separator = |letter: char| !letter.is_alphanumeric() && !"._:".contains(letter);
        let requests = log.lines().filter(|line| line.starts_with("> "));
        let called: BTreeSet<_> = requests
            .flat_map(|line| line.split_inclusive(is_separator))
            .filter_map(|word| word.strip_suffix('('))
            .collect();
        names.retain(|name| !called.contains(name));
        assert_none_missing(level, &names);
    }
}

#[expect(clippy::disallowed_methods, reason = "reads the recorded logs")]
fn logs() -> impl Iterator<Item = (FeatureLevel, String)> {
    let read = |level| files(level).iter().map(|path| fs::read_to_string(path).unwrap()).collect::<String>();
    FeatureLevel::all().map(move |level| (level, read(level))).filter(|(_, log)| !log.is_empty())
}

#[track_caller]
fn assert_none_missing(level: FeatureLevel, missing: &[&str]) {
    assert!(
        missing.is_empty(),
        "the log of feature level {level} never uses {missing:?}. If the level is frozen, these belong in \
         a later one. Otherwise, add requests to the log and record them as in docs/internals/formats.md"
    );
}
