//! Compiles Lua 5.1.5, whose source is in the crate `lua-src`, with five changes:
//!
//! - Lua counts the steps of loops inside of single instructions. Their length can depend on a
//!   script, such as in a comparison of two long strings, so a script could run for hours before it
//!   reaches its limit of instructions.
//! - `lua_next` and `lua_pcall` return all of their errors, instead of jumping over their caller.
//! - Arithmetic gives the same NaN on all CPUs.
//! - Every byte of a string goes into its hash, as in Redis since 7.0. Stock Lua samples 32 bytes.
//! - Lua tells which of its blocks are constant, so that they needn't be restored for each call.
//!
//! `docs/internals/design/lua.md` compares this with the changes that Redis has made to Lua.

#![expect(clippy::disallowed_macros, clippy::disallowed_methods, reason = "no script runs here")]

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

// Only its C files are used: see `source_of_lua`.
use lua_src as _;

/// Files of the interpreter. Its libraries aren't used.
const SOURCES: [&str; 20] = [
    "lapi", "lauxlib", "lcode", "ldebug", "ldo", "ldump", "lfunc", "lgc", "llex", "lmem", "lobject",
    "lopcodes", "lparser", "lstate", "lstring", "ltable", "ltm", "lundump", "lvm", "lzio",
];

/// The thread's number of steps. A step takes about 10 ns, as long as an instruction does. After
/// much work, the next instruction calls the count hook.
///
/// `luai_work` applies at every feature level, so its uses are frozen. The other macros apply only
/// if `luai_strict` is set, from level 2 on:
///
/// - `luai_surcharge` counts further steps.
/// - `luai_overbudget` checks the budget where the hook can't run, by asking for a byte of memory.
/// - `luai_findmode` reads only the start of `__mode`, because the collector can't be interrupted.
const COUNTER: &str = "
extern __thread size_t luai_worked;
#define luai_work(n) (luai_worked += (size_t)(n))
#define luai_countwork(L) { if (luai_worked > 1000 && (L)->hookcount > 1) (L)->hookcount = 1; }
extern __thread int luai_strict;
int luai_refused (lua_State *L);
#define luai_surcharge(n) { if (luai_strict) luai_work(n); }
#define luai_overbudget(L) (luai_worked > 10000 && luai_strict && luai_refused(L))
#define luai_findmode(s,c) (luai_strict ? memchr(s, c, strnlen(s, 64)) : strchr(s, c))
extern __thread size_t luai_rewrites, luai_relinks;
";

/// Functions that are added to Lua. `src/engine/c.rs` documents those that Rust calls.
const ADDITIONS: &str = r#"
__thread size_t luai_worked = 0;
__thread int luai_strict = 0;
size_t *lua_worked (void) { return &luai_worked; }
void lua_setstrict (int strict) { luai_strict = strict; }
void lua_pushabort (lua_State *L) { setnilvalue(L->top); L->top++; }
void lua_keyerror (lua_State *L) { luaG_runerror(L, "invalid key to " LUA_QL("next")); }
void lua_memoryerror (lua_State *L) { luaD_throw(L, LUA_ERRMEM); }
int lua_try (lua_State *L, Pfunc f, void *data) { return luaD_rawrunprotected(L, f, data); }
int luai_refused (lua_State *L) {
  void *block = G(L)->frealloc(G(L)->ud, NULL, 0, 1);
  if (block == NULL) return 1;
  G(L)->frealloc(G(L)->ud, block, 1, 0);
  return 0;
}
"#;

/// Finds the constant blocks: strings, prototypes with their arrays, and Lua closures, which only
/// `setfenv` could change. After a full collection, no object is black or dead, so neither a write
/// barrier nor a string lookup recolors one. That leaves the places that count in `luai_rewrites`,
/// and those that count in `luai_relinks`, which change only the first word of a block.
const CONSTANTS: &str = "
__thread size_t luai_rewrites = 0, luai_relinks = 0;
size_t lua_rewrites (void) { return luai_rewrites; }
size_t lua_relinks (void) { return luai_relinks; }
void lua_constants (lua_State *L, void (*visit) (void *, const void *, size_t), void *data) {
  global_State *g = G(L);
  GCObject *o;
  int i;
  if (g->gcstate != GCSpause) return;
  for (i = 0; i < g->strt.size; i++)
    for (o = g->strt.hash[i]; o != NULL; o = o->gch.next) visit(data, o, sizestring(gco2ts(o)));
  for (o = g->rootgc; o != NULL; o = o->gch.next) {
    if (o->gch.tt == LUA_TFUNCTION && !o->cl.c.isC) visit(data, o, sizeLclosure(o->cl.l.nupvalues));
    if (o->gch.tt == LUA_TPROTO) {
      Proto *f = gco2p(o);
      visit(data, f, sizeof *f);
      visit(data, f->code, f->sizecode * sizeof *f->code);
      visit(data, f->p, f->sizep * sizeof *f->p);
      visit(data, f->k, f->sizek * sizeof *f->k);
      visit(data, f->lineinfo, f->sizelineinfo * sizeof *f->lineinfo);
      visit(data, f->locvars, f->sizelocvars * sizeof *f->locvars);
      visit(data, f->upvalues, f->sizeupvalues * sizeof *f->upvalues);
    }
  }
}
";

/// Sets the error of a protected call. The message for a failed error handler needs memory, and
/// stock Lua allocates it when the call is no longer protected.
const SET_ERROR: &str = "
#define LUA_ERRLOST 7
static void sethandlererror (lua_State *L, void *top) { luaD_seterrorobj(L, LUA_ERRERR, top); }
static int seterror (lua_State *L, int status, StkId top) {
  if (status != LUA_ERRERR) luaD_seterrorobj(L, status, top);
  else if (luaD_rawrunprotected(L, sethandlererror, top) != 0) {
    setnilvalue(top);
    L->top = top + 1;
    return LUA_ERRLOST;
  }
  return status;
}
";

/// Lua's arithmetic with the rule of `number::with_same_nan`. The C library of macOS prints no sign
/// of a NaN.
const ARITHMETIC: &str = r#"
#include <math.h>
static inline double luai_samenan (double result, double a, double b) {
  union { unsigned long long bits; double number; } invalid = { 0xfff8000000000000 };
  if (__builtin_expect(result == result, 1)) return result;
  return a != a ? a : b != b ? b : invalid.number;
}
#undef luai_numadd
#undef luai_numsub
#undef luai_nummul
#undef luai_numdiv
#undef luai_nummod
#undef luai_numpow
#undef lua_number2str
#define luai_numadd(a,b) luai_samenan((a)+(b), a, b)
#define luai_numsub(a,b) luai_samenan((a)-(b), a, b)
#define luai_nummul(a,b) luai_samenan((a)*(b), a, b)
#define luai_numdiv(a,b) luai_samenan((a)/(b), a, b)
#define luai_nummod(a,b) luai_samenan((a) - floor((a)/(b))*(b), a, b)
#define luai_numpow(a,b) luai_samenan(pow(a,b), a, b)
#define lua_number2str(s,n) \
  ((n) == (n) ? sprintf(s, LUA_NUMBER_FMT, n) : sprintf(s, "%s", signbit(n) ? "-nan" : "nan"))
"#;

/// File, text, number of times that it's there, and text to insert after it.
const INSERTIONS: &[(&str, &str, usize, &str)] = &[
    ("ldebug.c", "int pc = currentpc(L, ci);\n    Instruction i;", 1, "luai_work(pc + p->sizelocvars);"),
    ("ldo.c", "luaG_typeerror(L, func, \"call\");", 1, "luai_work((L->top - func)>>2);"),
    ("ldo.c", "/* restore savedpc */", 1, "luai_work((L->top - firstResult)>>2);"),
    // The collector and a growing string table miss the CPU's cache at nearly every object.
    ("lgc.c", "static l_mem propagatemark (global_State *g) {", 1, "luai_work(6);"),
    ("lgc.c", "while ((curr = *p) != NULL && count-- > 0) {", 1, "luai_work(6);"),
    ("lstring.c", "/* save next */", 1, "luai_work(10);"),
    ("lobject.c", "/* stop at first newline */", 1, "luai_work(len>>3);"),
    // A faster hash function would make `pairs` visit keys in a different order than in Redis.
    ("lstring.c", "size_t l1;", 1, "step = 1; luai_work(l>>3);"),
    (
        "lstring.c",
        "TString *ts = rawgco2ts(o);",
        1,
        "luai_work(1); if (ts->tsv.hash != h) continue; luai_work(l>>6);",
    ),
    ("ltable.c", "else n = gnext(n);", 4, "luai_work(1);"),
    ("ltable.c", "/* find original element */", 1, "int first = i; if (i == -2) return -1;"),
    ("ltable.c", "setnvalue(key, cast_num(i+1));", 1, "luai_work((i - first)>>2);"),
    ("ltable.c", "setobj2s(L, key, key2tval(gnode(t, i)));", 1, "luai_work((i + t->sizearray - first)>>2);"),
    (
        "ltable.c",
        "setobj2s(L, key+1, gval(gnode(t, i)));\n      return 1;\n    }\n  }",
        1,
        "luai_work((i + t->sizearray - first)>>2);",
    ),
    ("ltable.c", "int totaluse;", 1, "luai_work((t->sizearray>>2) + sizenode(t));"),
    ("ltable.c", "while (gnext(othern) != mp)", 1, "luai_work(1),"),
    ("ltable.c", "while (!ttisnil(luaH_getnum(t, i))) i++;", 1, "luai_work(i);"),
    ("lvm.c", "if (ttisnumber(obj)) return obj;", 1, "if (ttisstring(obj)) luai_work(tsvalue(obj)->len>>2);"),
    ("lvm.c", "lua_number2str(s, n);", 1, "luai_work(50);"),
    ("lvm.c", "/* do a primitive get */", 1, "luai_work(loop);"),
    ("lvm.c", "/* do a primitive set */", 1, "luai_work(loop);"),
    ("lvm.c", "size_t lr = rs->tsv.len;", 1, "luai_work((ll < lr ? ll : lr)>>5);"),
    ("lvm.c", "buffer = luaZ_openspace(L, &G(L)->buff, tl);", 1, "luai_work(tl>>6);"),
    ("lvm.c", "{ L->savedpc = pc; {x;}; base = L->base;", 1, "luai_countwork(L);"),
    ("lvm.c", "setnvalue(ra, cast_num(luaH_getn(hvalue(rb))));", 1, "luai_countwork(L);"),
    ("lvm.c", "if (nresults >= 0) L->top = L->ci->top;", 1, "luai_countwork(L);"),
    ("lvm.c", "/* correct top */", 1, "luai_work(aux>>2); luai_countwork(L);"),
    ("lvm.c", "case PCRC: {  /* it was a C function (`precall' called it) */", 1, "luai_countwork(L);"),
    ("lvm.c", "b = luaD_poscall(L, ra);", 1, "luai_countwork(L);"),
    ("lvm.c", "L->top = ra + n;\n        }", 1, "luai_work(b>>2); luai_countwork(L);"),
    // Everything that marks, relinks or frees constant blocks.
    ("lgc.c", "static l_mem singlestep (lua_State *L) {", 1, "luai_rewrites++;"),
    ("lgc.c", "void luaC_freeall (lua_State *L) {", 1, "luai_rewrites++;"),
    ("lstring.c", "void luaS_resize (lua_State *L, int newsize) {", 1, "luai_relinks++;"),
    // Errors that are returned.
    ("lapi.c", "more = luaH_next(L, hvalue(t), L->top - 1);", 1, "if (more < 0) return more;"),
    ("ldo.c", "#include \"lzio.h\"", 1, SET_ERROR),
    // Work that feature level 1 doesn't count, or doesn't interrupt.
    ("ldebug.c", "/* skip lost tail calls */\n  }", 1, "luai_surcharge((L->ci - ci)>>1);"),
    ("lfunc.c", "GCObject **pp = &L->openupval;", 1, "luai_surcharge((L->top - level)>>4);"),
    (
        "llex.c",
        "void luaX_next (LexState *ls) {",
        1,
        "if (luai_overbudget(ls->L)) luaD_throw(ls->L, LUA_ERRMEM);",
    ),
    ("lobject.c", "l = strlen(source);", 1, "luai_surcharge(l>>7);"),
    (
        "lparser.c",
        "static int searchvar (FuncState *fs, TString *n) {",
        1,
        "luai_surcharge(1 + (fs->nactvar>>3));",
    ),
    (
        "ltable.c",
        "Node *old = nold+i;",
        1,
        "if (i > 0 && luai_overbudget(L)) {
           luaM_freearray(L, nold, twoto(oldhsize), Node);
           luaD_throw(L, LUA_ERRMEM);
         }",
    ),
    // `strtod` takes about 100 ns for a short number, and up to 500 ns if it has an exponent.
    (
        "lvm.c",
        "if (ttisnumber(obj)) return obj;",
        1,
        r#"if (ttisstring(obj)) luai_surcharge(strpbrk(svalue(obj), "eE") ? 36 : 8);"#,
    ),
    ("lvm.c", "l += len; ll -= len; r += len; lr -= len;", 1, "luai_surcharge(1);"),
    ("lvm.c", "luai_numsub(nvalue(ra), nvalue(pstep)));", 1, "if (luai_strict) luai_countwork(L);"),
];

/// File, text, number of times that it's there, and text to replace it with.
const REPLACEMENTS: &[(&str, &str, usize, &str)] = &[
    ("ldo.c", "luaD_seterrorobj(L, status, oldtop);", 1, "status = seterror(L, status, oldtop);"),
    ("lgc.c", "strchr(svalue(mode),", 2, "luai_findmode(svalue(mode),"),
    ("ltable.c", r#"luaG_runerror(L, "invalid key to " LUA_QL("next"));"#, 1, "return -2;"),
];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-check-cfg=cfg(fuzzing)");
    let directory = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it")).join("lua");
    fs::create_dir_all(&directory).expect("a directory for the source");
    let original = source_of_lua(&directory);
    for entry in fs::read_dir(&original).expect("the directory with Lua's source") {
        let path = entry.expect("a readable directory").path();
        let name = path.file_name().and_then(|name| name.to_str()).expect("a plain name");
        if name.ends_with(".c") || name.ends_with(".h") {
            let text = String::from_utf8_lossy(&fs::read(&path).expect("a readable file")).into_owned();
            fs::write(directory.join(name), with_changes(name, text)).expect("the build directory has room");
        }
    }
    let mut build = cc::Build::new();
    build
        .files(SOURCES.map(|name| directory.join(name).with_extension("c")))
        .include(&directory)
        .warnings(false);
    // Errors jump without a system call.
    build.define("LUA_USE_ULONGJMP", None);
    // Scripts must compute the same numbers on every server. C compilers for ARM fuse a
    // multiplication and an addition into one instruction, which rounds once instead of twice:
    // `5 % 0.1` was -2.8e-16 instead of 0.
    build.flag("-ffp-contract=off");
    // Lua's check of an array index relies on signed overflow wrapping around (CVE-2025-46817).
    build.flag("-fwrapv");
    if cfg!(debug_assertions) {
        build.define("LUA_USE_APICHECK", None);
    }
    build.compile("lua");
}

/// The directory of Lua 5.1.5 in the crate `lua-src`, which cargo has unpacked.
///
/// A build script isn't told where its dependencies are. So this asks cargo about a package that
/// only depends on `lua-src`: the workspace has others that may not have been downloaded.
fn source_of_lua(directory: &Path) -> PathBuf {
    let manifest = directory.join("Cargo.toml");
    let text = "[package]\nname = \"lua-source\"\nedition = \"2024\"\n\
                [lib]\npath = \"lib.rs\"\n[workspace]\n[dependencies]\nlua-src = \"=551.1.1\"\n";
    fs::write(&manifest, text).expect("the build directory has room");
    fs::write(directory.join("lib.rs"), "").expect("the build directory has room");
    let output = Command::new(env::var_os("CARGO").expect("cargo sets it"))
        .args(["metadata", "--format-version=1", "--offline", "--manifest-path"])
        .arg(manifest)
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("cargo prints JSON");
    let packages = metadata["packages"].as_array().expect("a list of packages");
    let lua = packages.iter().find(|package| package["name"] == "lua-src").expect("it's a dependency");
    Path::new(lua["manifest_path"].as_str().expect("a path")).with_file_name("lua-5.1.5")
}

fn with_changes(name: &str, mut text: String) -> String {
    for (changes, keeps_anchor) in [(INSERTIONS, true), (REPLACEMENTS, false)] {
        for (_, anchor, times, new) in changes.iter().filter(|(file, ..)| *file == name) {
            assert_eq!(text.matches(anchor).count(), *times, "{name} has changed: {anchor}");
            let kept = if keeps_anchor { anchor } else { "" };
            text = text.replace(anchor, &format!("{kept} {new}"));
        }
    }
    match name {
        "llimits.h" => {
            text.replacen("#include \"lua.h\"\n", &format!("#include \"lua.h\"\n{COUNTER}{ARITHMETIC}"), 1)
        }
        "lstate.c" => text + ADDITIONS + CONSTANTS,
        _ => text,
    }
}
