//! User files and clients that must log in. Any file is either read or refused. Without the correct
//! password, which the fuzzer can't guess, no input to a session has an effect, however it is
//! split. With the password, the session works.

#![no_main]

mod world;

use libfuzzer_sys::fuzz_target;
use ringcache_engine::KeyHash;
use ringcache_node::auth::users::{UserFileFormat, Users};
use ringcache_node::config::Config;
use ringcache_protocol::options::Binding;
use world::World;

fuzz_target!(|data: &[u8]| {
    let Some((&choice, data)) = data.split_first() else { return };
    read_users(data);
    let is_binary = choice & 1 != 0;
    let mut config = Config::default();
    if is_binary {
        (config.sessions.binding, config.sasl_file) = (Binding::Binary, Some("users".into()));
    } else {
        (config.sessions.binding, config.auth_file) = (Binding::Ascii, Some("users".into()));
    }
    // The password depends on all of the input, so that the input can't contain it.
    let password = format!("{:016x}", KeyHash::of(data).0);
    let layout = if is_binary { UserFileFormat::Fields } else { UserFileFormat::Pairs };
    let users = Users::parse(format!("user:{password}").as_bytes(), layout)
        .expect("the line is well formed");
    let mut world = World::new(3, config);
    world.node.auth.replace(users);
    world.play(data, 1 + usize::from(choice >> 1));
    let counters = &world.node.shared.workers[0].commands;
    let done = [
        &counters.cmd_get,
        &counters.cmd_set,
        &counters.cmd_touch,
        &counters.cmd_flush,
        &counters.cmd_meta,
    ];
    assert!(
        done.iter().all(|counter| counter.value() == 0),
        "a command was executed without a login"
    );
    assert_eq!(
        counters.auth_cmds.value(),
        counters.auth_errors.value(),
        "a login with a wrong password succeeded"
    );
});

/// Every user in the file can log in, but not with a longer password.
fn read_users(text: &[u8]) {
    for layout in [UserFileFormat::Pairs, UserFileFormat::Fields] {
        let Ok(users) = Users::parse(text, layout) else { continue };
        // Other bytes can mean another encoding.
        if !text.iter().all(|byte| matches!(byte, b'\n' | b' '..=b'~')) {
            continue;
        }
        let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        for line in lines.filter(|line| !line.starts_with(b"#")) {
            let Some(end) = line.iter().position(|byte| *byte == b':') else { continue };
            let (name, password) = (&line[..end], &line[end + 1..]);
            if password.is_empty() || password.trim_ascii().starts_with(b":") {
                continue;
            }
            let (name, password) = (name.trim_ascii(), password.trim_ascii());
            assert!(users.admits(name, password), "a user of the file is refused");
            assert!(
                !users.admits(name, &[password, b"\0"].concat()),
                "a password contains no zero byte"
            );
        }
    }
}
