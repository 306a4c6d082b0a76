//! Tests of command lines and the resulting configuration, as tables.

mod amounts;
mod hostile;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use ringcache_uring::driver::IoInterface;
use ringcache_worker::options::ListenerSettings;

use super::{AdminSocket, Binding, Config, ConfigError, Listen, StartMode};
use crate::certificates::options::{KeyFormat, TlsOptions, VerifyMode};
use crate::machine;

fn start(line: &str) -> Result<StartMode, ConfigError> {
    let words = std::iter::once("ringcached").chain(line.split_whitespace());
    // '' means an empty argument, which splitting at spaces cannot produce.
    let args = words.map(|word| if word == "''" { "" } else { word }.into());
    Config::from_args(args, &|_| None)
}

fn config(line: &str) -> Config {
    match start(line) {
        Ok(StartMode::Serve(config)) => config,
        other => panic!("{line}: {other:?}"),
    }
}

/// Asserts that the command line results in the default configuration with one change.
fn assert_changes(line: &str, change: fn(&mut Config)) {
    let mut expected = Config::default();
    change(&mut expected);
    assert_eq!(config(line), expected, "{line}");
}

#[test]
fn no_flag_gives_the_defaults() {
    assert_eq!(config(""), Config::default());
    let config = Config::default();
    assert_eq!((config.sockets.port, config.memory.bytes), (Some(11211), 67_108_864));
    assert_eq!(usize::from(config.workers), machine::cores().min(4));
    assert_eq!(
        (config.clients.connections_max, config.reported.requests_per_turn, config.sockets.backlog),
        (1024, 20, 1024)
    );
    assert_eq!((config.sessions.item_bytes_max, config.sockets.socket_mode), (1_048_576, 0o700));
}

#[test]
fn every_accepted_flag_changes_its_field() {
    assert_changes("-p 1", |c| c.sockets.port = Some(1));
    assert_changes("-p -1", |c| c.sockets.port = Some(0));
    assert_changes("-p1 -p2", |c| c.sockets.port = Some(2));
    assert_changes("--port=65535", |c| c.sockets.port = Some(65535));
    assert_changes("--port 7", |c| c.sockets.port = Some(7));
    assert_changes("-a 0777", |c| c.sockets.socket_mode = 0o777);
    assert_changes("-l ::1 --listen=a:1,b", |c| {
        let one = |host: &str, port| Listen {
            host: Some(host.into()),
            port,
            settings: ListenerSettings::default(),
        };
        c.sockets.listen = vec![one("::1", None), one("a", Some(1)), one("b", None)];
        c.sockets.listen_text = Some("::1,a:1,b".into());
    });
    assert_changes("-s /tmp/x", |c| {
        (c.sockets.socket_path, c.sockets.port) = (Some("/tmp/x".into()), None)
    });
    assert_changes("-m64", |_| ());
    assert_changes("-m 1024", |c| c.memory.bytes = 1 << 30);
    assert_changes("-M", |c| c.memory.evictions = false);
    assert_changes("-c 1", |c| c.clients.connections_max = 1);
    assert_changes("-t 1", |c| c.workers = 1);
    assert_changes("--pin-workers", |c| c.process.pins_workers = true);
    assert_changes("--disable-admin", |c| {
        (
            c.sessions.admin_enabled,
            c.sessions.flush_enabled,
            c.sessions.dump_enabled,
            c.sessions.watch_enabled,
        ) = (false, false, false, false);
    });
    assert_changes("-I 1k", |c| c.sessions.item_bytes_max = 1024);
    assert_changes("-I 1500", |c| c.sessions.item_bytes_max = 1500);
    assert_changes("-m 2048 -I 1024M", |c| {
        (c.memory.bytes, c.sessions.item_bytes_max) = (2 << 30, 1 << 30)
    });
    assert_changes("-R 7", |c| (c.reported.requests_per_turn, c.sessions.requests_limit) = (7, 7));
    assert_changes("-o relaxed_privileges", |c| c.debug_clock = Some(0));
    assert_changes("-b 0", |c| c.sockets.backlog = 0);
    assert_changes("--io uring", |c| c.process.io = Some(IoInterface::Uring));
    assert_changes("--io=epoll", |c| c.process.io = Some(IoInterface::Epoll));
    assert_changes("--io epoll --io auto", |c| c.process.io = None);
    assert_changes("--spin-us 0", |c| c.clients.spin_us = 0);
    assert_changes("--spin-us=10000", |c| c.clients.spin_us = 10_000);
    assert_changes("-C", |c| c.sessions.cas = false);
    assert_changes("-F", |c| c.sessions.flush_enabled = false);
    assert_changes("-X", |c| c.sessions.dump_enabled = false);
    assert_changes("-W", |c| c.sessions.watch_enabled = false);
    assert_changes("-A", |c| c.sessions.shutdown_enabled = true);
}

#[test]
fn every_flag_for_the_process_changes_its_field() {
    assert_changes("-d", |c| c.process.daemonize = true);
    assert_changes("-P /tmp/pid", |c| c.process.pid_file = Some("/tmp/pid".into()));
    assert_changes("-u root", |c| c.process.user = Some("root".into()));
    assert_changes("-u -v", |c| c.process.user = Some("-v".into()));
    assert_changes("-e /dev/shm/x", |c| c.memory.file = Some("/dev/shm/x".into()));
    assert_changes("--memory-file=x", |c| c.memory.file = Some("x".into()));
    assert_changes("-L", |c| c.memory.huge_pages = true);
    assert_changes("-k", |c| c.memory.is_locked = true);
    assert_changes("-r", |c| c.process.core_dumps = true);
    assert_changes("-v", |c| c.process.verbosity = 1);
    assert_changes("-vv -v", |c| c.process.verbosity = 3);
    assert_changes("-vvvvv", |c| c.process.verbosity = 3);
    assert_changes("-vdp11", |c| {
        (c.process.verbosity, c.process.daemonize, c.sockets.port) = (1, true, Some(11))
    });
    assert_changes("-D /x", |c| {
        (c.sessions.prefix_delimiter, c.sessions.detail_enabled) = (b'/', true)
    });
    assert_changes("-o watcher_logbuf_size=1,worker_logbuf_size=2", |c| {
        (c.sessions.watcher_log_bytes, c.sessions.worker_log_bytes) = (1024, 2048);
    });
    assert_changes("-B auto", |_| ());
    assert_changes("-B ascii", |c| c.sessions.binding = Binding::Ascii);
    assert_changes("-B binary", |c| c.sessions.binding = Binding::Binary);
    assert_changes("-Y /tmp/users", |c| {
        (c.auth_file, c.sessions.binding) = (Some("/tmp/users".into()), Binding::Ascii)
    });
    assert_changes("-U 0", |_| ());
    assert_changes("-U off", |_| ());
    assert_changes("-U 7", |c| (c.sockets.udp_port, c.sockets.port) = (Some(7), Some(7)));
    assert_changes("-U 7 -p 8", |c| (c.sockets.udp_port, c.sockets.port) = (Some(7), Some(8)));
    assert_changes("-p 0 -U 7", |c| (c.sockets.udp_port, c.sockets.port) = (Some(7), None));
    assert_changes("-U -1", |c| (c.sockets.udp_port, c.sockets.port) = (Some(0), Some(0)));
    assert_changes("-U 7 -s /tmp/x", |c| {
        (c.sockets.socket_path, c.sockets.port) = (Some("/tmp/x".into()), None)
    });
    assert_changes("--udp-limit 0", |c| c.sockets.udp_bytes_per_second = 0);
    assert_changes("--udp-limit=64", |c| c.sockets.udp_bytes_per_second = 65_536);
    assert_changes("--disable-ev", |c| c.memory.evictions = false);
    assert_changes("-o idle_timeout=5,maxconns_fast", |c| c.clients.idle_timeout_seconds = 5);
    assert_changes("-o no_maxconns_fast -o idle_timeout=0", |c| c.clients.maxconns_fast = false);
    assert_changes("-o ''", |_| ());
}

#[test]
fn every_flag_for_operators_changes_its_field() {
    assert_changes("--admin-socket off", |c| c.admin_socket = AdminSocket::Off);
    assert_changes("--admin-socket=/tmp/x", |c| c.admin_socket = AdminSocket::At("/tmp/x".into()));
    assert_changes("--restore a --restore=b", |c| c.restore.paths = vec!["a".into(), "b".into()]);
    assert_changes("--restore a --salvage", |c| {
        (c.restore.paths, c.restore.salvage) = (vec!["a".into()], true)
    });
    assert_changes("--log-changes", |c| c.memory.log_changes = true);
}

#[test]
fn every_option_of_tls_changes_its_field() {
    let assert_changes = |line: &str, change: fn(&mut TlsOptions)| {
        let mut expected = Config::default();
        change(&mut expected.tls);
        assert_eq!(config(line), expected, "{line}");
    };
    assert_changes("-Z", |tls| tls.enabled = true);
    assert_changes("--enable-ssl", |tls| tls.enabled = true);
    assert_changes("-o ssl_chain_cert=a,ssl_key=b", |tls| {
        (tls.chain, tls.key) = (Some("a".into()), Some("b".into()))
    });
    assert_changes("-o ssl_keyformat=DER", |tls| tls.key_format = KeyFormat::Der);
    assert_changes("-o ssl_keyformat=1", |tls| tls.key_format = KeyFormat::Pem);
    assert_changes("-Z -o ssl_verify_mode=2", |tls| {
        (tls.enabled, tls.verify) = (true, VerifyMode::Require)
    });
    assert_changes("-o ssl_verify_mode=1,ssl_ca_cert=c", |tls| {
        (tls.verify, tls.authorities) = (VerifyMode::Request, Some("c".into()));
    });
    assert_changes("-o ssl_verify_mode=3", |tls| tls.verify = VerifyMode::Once);
    assert_changes("-o ssl_ciphers=ECDHE:!aRSA", |tls| tls.ciphers = Some("ECDHE:!aRSA".into()));
    assert_changes("-o ssl_min_version=3", |tls| tls.min_version = 3);
    assert_changes("-o ssl_session_cache", |tls| tls.session_cache = true);
    assert_changes("-o ssl_wbuf_size=64", |tls| tls.send_bytes = 64 * 1024);
    assert_changes("-o ssl_wbuf_size=4294967295", |tls| tls.send_bytes = 16 << 20);
}

#[test]
fn unsupported_tls_options_warn() {
    assert_eq!(config("-Z -o ssl_kernel_tls").ignored_options, ["-o ssl_kernel_tls"]);
    let warning = |line: &str| config(line).warnings.join("\n");
    assert!(
        warning("-Z -o ssl_min_version=0").contains("versions below TLS 1.2 are not supported")
    );
    assert!(warning("-Z -o ssl_verify_mode=1").contains("no certificate is requested"));
    assert!(warning("-Z -s /tmp/x").contains("Unix socket"));
    assert_eq!(warning("-Z -o ssl_verify_mode=1,ssl_ca_cert=a"), "");
}

#[test]
fn flags_without_effect_are_reported() {
    let config = config("-f 1.5 -n 100 -N 2 -o modern,hashpower=16 word");
    assert_eq!((config.reported.growth_factor, config.reported.chunk_bytes), (1.5, 100));
    let expected = ["-f 1.5", "-n 100", "-N 2", "word", "-o modern", "-o hashpower=16"];
    assert_eq!(config.ignored_options, expected);
}

#[test]
fn doubtful_values_warn() {
    assert!(config("-t 65").warnings[0].contains("65 threads"));
    assert!(config("-m 64 /etc/a.conf").warnings[0].contains(r#"argument "/etc/a.conf""#));
    assert!(config("-p 0").warnings[0].contains("clients cannot connect"));
    assert_eq!(config("-p 0 -s /tmp/x").warnings, Vec::<String>::new());
}

/// Exit codes and texts match those of memcached for the same command line if memcached refuses it
/// too.
#[test]
fn refused_lines_have_memcacheds_exit_code() {
    let table = [
        (
            "--bogus",
            1,
            "unrecognized option '--bogus'\nIllegal argument \"?\"\n--help lists the flags.",
        ),
        ("-x", 1, "invalid option -- 'x'\nIllegal argument \"?\"\n--help lists the flags."),
        ("-vx", 1, "invalid option -- 'x'"),
        ("-P", 1, "requires an argument"),
        ("-A --disable-admin", 64, "remove one of them"),
        ("--port", 1, "requires an argument"),
        ("-D", 1, "requires an argument"),
        ("--daemon=3", 1, "doesn't allow an argument"),
        ("-p abc", 64, "Invalid port number abc"),
        ("-p 70000", 64, "Invalid port number 70000"),
        ("-p -2", 64, "Invalid port number -2"),
        ("--spin-us abc", 1, "Spinning before sleep takes 0 to 10000 microseconds"),
        ("--spin-us 10001", 1, "Spinning before sleep takes 0 to 10000 microseconds"),
        ("--spin-us -1", 1, "Spinning before sleep takes 0 to 10000 microseconds"),
        ("--admin-socket ''", 1, "requires an argument"),
        ("-U abc", 64, "Invalid port number abc"),
        ("-U -2", 64, "Invalid port number -2"),
        ("--udp-limit x", 1, "takes 0 to"),
        ("-a 999", 64, "Invalid access mask 999"),
        ("-a 1000", 64, "Invalid access mask 1000"),
        ("-m abc", 64, "Memory limit must be a number of megabytes up to 67108864 (-m abc)"),
        ("-m -1", 64, "Memory limit must be"),
        ("-m 18446744073709551615", 64, "Memory limit must be"),
        ("-m 0 -t 4", 64, "-m 0 is too small for -t 4: at least -m 1 is needed"),
        ("-m 1", 64, "Cannot set item size limit higher than 1/2 of memory max."),
        ("-I 40m", 64, "Cannot set item size limit higher than 1/2 of memory max."),
        ("-m 1 -t 64", 64, "-m 1 is too small for -t 64: at least -m 16 is needed"),
        ("-I 1", 64, "Item max size cannot be less than 1024 bytes."),
        ("-I 1023", 64, "Item max size cannot be less than 1024 bytes."),
        ("-I abc", 64, "Item max size cannot be less than 1024 bytes."),
        ("-I 1025m", 64, "higher than a gigabyte"),
        ("-I 99999999999999999999k", 64, "Item max size cannot be less than 1024 bytes."),
        ("-c 0", 1, "Maximum connections must be greater than 0"),
        ("-c -1", 1, "Maximum connections must be greater than 0"),
        ("-c abc", 1, "Maximum connections must be greater than 0 (-c abc)"),
        ("-t 0", 1, "Number of threads must be greater than 0"),
        ("-t abc", 1, "Number of threads must be greater than 0"),
        ("-t 257", 1, "Number of threads must be at most 256"),
        ("-R 0", 1, "Number of requests per event must be greater than 0"),
        ("-b -2", 1, "Listen backlog must be"),
        (
            "-B x",
            64,
            "Invalid value for binding protocol: x\n -- should be one of auto, binary, or ascii",
        ),
        ("-f 1", 1, "Factor must be greater than 1"),
        ("-f x", 1, "Factor must be greater than 1"),
        ("-n 0", 1, "Chunk size must be greater than 0"),
        ("-N 0", 1, "Maximum number of NAPI IDs must be greater than 0"),
        ("-D ''", 1, "No delimiter specified"),
        ("-l a:99999", 64, "Invalid address to listen on: a:99999"),
        ("-o bogus", 1, "Illegal suboption \"bogus\""),
        ("-o modern,bogus=1", 1, "Illegal suboption \"bogus=1\""),
        ("-o hashpower", 1, "Missing numeric argument for hashpower"),
        ("-o hashpower=99", 1, "hashpower must be between 12 and 32"),
        ("-o idle_timeout", 1, "Missing numeric argument for idle_timeout"),
        ("-o idle_timeout=abc", 1, "could not parse argument to idle_timeout"),
        ("-o hash_algorithm", 1, "Missing hash_algorithm argument"),
        ("-o hash_algorithm=foo", 1, "Unknown hash_algorithm option (jenkins, murmur3, xxh3)"),
        ("-o slab_automove=7", 1, "slab_automove must be between 0 and 2"),
        ("-o slab_automove_ratio=2", 1, "slab_automove_ratio must be > 0 and <= 1"),
    ];
    assert_refused(&table);
}

/// Like [`refused_lines_have_memcacheds_exit_code`], for options that Ringcache ignores: they are
/// validated nevertheless.
#[test]
fn refused_lines_without_effect_have_memcacheds_exit_code() {
    assert_refused(&[
        ("-u ''", 64, "No user"),
        ("-N 5 -t 4", 64, "cannot be greater than number of threads (-t 4)"),
        ("-o ,slab_reassign", 1, "Illegal suboption \"\""),
        ("-o modern,,", 1, "Illegal suboption \"\""),
        ("-o MODERN", 1, "Illegal suboption \"MODERN\""),
        ("-o hashpower=11", 1, "between 12 and 32"),
        ("-o hashpower=33", 1, "between 12 and 32"),
        ("-o slab_automove_ratio=0", 1, "> 0 and <= 1"),
        ("-o slab_automove_ratio=nan", 1, "could not parse argument to slab_automove_ratio"),
        ("-o slab_automove_window=2", 1, "between 3 and 1800"),
        ("-o slab_automove_window=1801", 1, "between 3 and 1800"),
        ("-o slab_automove_freeratio=x", 1, "could not parse argument to slab_automove_freeratio"),
        ("-o tail_repair_time=9", 1, "tail_repair_time must be between 10"),
        ("-o lru_crawler_sleep=1000001", 1, "lru_crawler_sleep must be between 0 and 1000000"),
        ("-o lru_crawler_tocrawl=x", 1, "could not parse argument to lru_crawler_tocrawl"),
        ("-o hot_lru_pct=0", 1, "hot_lru_pct must be between 1 and 79"),
        ("-o warm_lru_pct=80", 1, "warm_lru_pct must be between 1 and 79"),
        ("-o hot_lru_pct=41", 64, "hot_lru_pct + warm_lru_pct cannot be more than 80%"),
        (
            "-o hot_lru_pct=40,warm_lru_pct=41",
            64,
            "hot_lru_pct + warm_lru_pct cannot be more than 80%",
        ),
        ("-o hot_max_factor=0", 1, "hot_max_factor must be > 0"),
        ("-o temporary_ttl=5,no_lru_maintainer", 64, "temporary_ttl requires lru_maintainer"),
        ("-o no_modern,temporary_ttl=5", 64, "temporary_ttl requires lru_maintainer"),
        ("-o slab_sizes", 1, "Missing slab_sizes argument"),
        ("-o slab_sizes=", 64, "no slab size specified"),
        ("-o slab_sizes=x", 64, "slab size x is out of valid range"),
        ("-o slab_sizes=40-100", 64, "slab size 40 is out of valid range"),
        ("-o slab_sizes=524289", 64, "slab size 524289 is out of valid range"),
        ("-o slab_sizes=100-108", 64, "slab size 108 must be more than 8 bytes larger"),
        ("-o slab_sizes=200-100", 64, "slab size 100 must be more than 8 bytes larger"),
        ("-o slab_chunk_max=0", 1, "slab_chunk_max must be between 1 and 1024"),
        ("-o slab_chunk_max=1025", 1, "slab_chunk_max must be between 1 and 1024"),
        ("-o slab_chunk_max=3", 64, "slab_chunk_max (bytes: 3072) must divide evenly"),
        ("-o read_buf_mem_limit", 1, "Missing numeric argument for read_buf_mem_limit"),
        ("-o ext_threads=x", 1, "could not parse argument to ext_threads"),
    ]);
}

#[test]
fn command_lines_that_memcached_accepts_are_accepted() {
    for line in [
        "-N 4 -t 4",
        "-o slab_automove_ratio=1",
        "-o slab_automove_window=1800",
        "-o slab_automove_freeratio=0,slab_automove_freeratio=-1",
        "-o hot_lru_pct=40,warm_lru_pct=40",
        "-o temporary_ttl=0",
        "-o no_lru_maintainer,temporary_ttl=5,lru_maintainer",
        "-o slab_sizes=48-100-109-524288",
        "-n 100 -o slab_chunk_max=512,slab_sizes=100--200",
        "-o slab_chunk_max=1024",
        "-o resp_obj_mem_limit,resp_obj_mem_limit=x",
        "-o ext_page_size=0,ext_wbuf_size=0,ext_threads=0,ext_io_depth=0,ext_max_frag=0",
        "-o modern,no_inline_ascii_resp,",
        "--verbose=3",
    ] {
        config(line);
    }
    assert_eq!(
        config("-l a -l a,b:1,a,b:2").sockets.listen.len(),
        3,
        "repeated addresses are ignored"
    );
    let spaced = ["ringcached", "-m", " 128", "-o", " idle_timeout=7"].into_iter().map(Into::into);
    let Ok(StartMode::Serve(config)) = Config::from_args(spaced, &|_| None) else {
        panic!("white space before a value is skipped");
    };
    assert_eq!((config.memory.bytes, config.clients.idle_timeout_seconds), (128 << 20, 7));
}

#[test]
fn refused_options_of_tls_have_memcacheds_exit_code() {
    assert_refused(&[
        ("-Z -U 7", 64, "-U: with -Z only notls: addresses"),
        ("-Z -U 7 -l mtls:a", 64, "Cannot use UDP where clients need certificates"),
        ("-Z -p 0", 64, "ERROR: You cannot enable SSL without a TCP port."),
        ("-l notls:a", 71, "'notls' option is valid only when SSL is enabled"),
        ("-l b,mtls:a:1", 71, "'mtls' option is valid only when SSL is enabled"),
        ("-o ssl_chain_cert", 1, "Missing ssl_chain_cert argument"),
        ("-o ssl_verify_mode=4", 1, "ssl_verify_mode must be between 0 and 3"),
        ("-o ssl_min_version=x", 1, "could not parse argument to ssl_min_version"),
        ("-o ssl_keyformat=ENGINE", 1, "Unknown ssl_keyformat option"),
    ]);
}

/// Asserts the exit code and a part of the message for each line. The message must also name the
/// flag or the suboption.
fn assert_refused(table: &[(&str, i32, &str)]) {
    for (line, exit_code, text) in table {
        let error = start(line).expect_err(line);
        assert_eq!(error.exit_code, *exit_code, "{line}: {}", error.text);
        assert!(error.text.contains(text), "{line}: {}", error.text);
        let is_named = |name: &str| !name.is_empty() && error.text.contains(name);
        let mut flags = line.split([' ', '=']).filter(|word| word.starts_with('-'));
        // getopt prints a letter without its dash, and the long name of a flag whose value is
        // missing.
        let quoted = |flag: &str| format!("'{}'", &flag[flag.len() - 1..]);
        let is_flag_named =
            flags.any(|flag| is_named(flag) || is_named(&quoted(flag)) || is_named("'--"));
        let is_sub_option_named =
            line.split([' ', ',', '=']).any(|word| word.len() > 2 && is_named(word));
        assert!(is_flag_named || is_sub_option_named, "{line}: {}", error.text);
    }
}

#[test]
fn sasl_needs_the_binary_protocol_and_a_file() {
    let start = |line: &str, file: Option<&str>| {
        let args = std::iter::once("ringcached").chain(line.split_whitespace()).map(Into::into);
        Config::from_args(args, &|name| {
            file.filter(|_| name == "MEMCACHED_SASL_PWDB").map(str::to_owned)
        })
    };
    for line in ["-S", "-S -B binary"] {
        let Ok(StartMode::Serve(config)) = start(line, Some("/tmp/users")) else {
            panic!("{line}")
        };
        assert_eq!(
            (config.sasl_file, config.sessions.binding),
            (Some("/tmp/users".into()), Binding::Binary)
        );
    }
    for (line, file) in [
        ("-S", None),
        ("-S", Some("")),
        ("-S -B ascii", Some("/tmp/users")),
        ("-S -B auto", Some("/tmp/users")),
        ("-S -U 7", Some("/tmp/users")),
        ("-S -l proto[ascii]:a", Some("/tmp/users")),
        ("-S -l proto[negotiating]:a", Some("/tmp/users")),
    ] {
        assert_eq!(start(line, file).expect_err(line).exit_code, 64, "{line}");
    }
    for rest in ["-B auto", "-B binary", "-l proto[binary]:a", "-U 7"] {
        let line = &format!("-Y /tmp/users {rest}");
        assert_eq!(start(line, None).expect_err(line).exit_code, 64, "{line}");
    }
    let Ok(StartMode::Serve(config)) = start("-Y /tmp/users -l proto[negotiating]:a", None) else {
        panic!("memcached only warns");
    };
    assert_eq!(
        config.sockets.listen[0].settings.binding,
        Some(Binding::Ascii),
        "the binary protocol is refused"
    );
    assert!(config.warnings[0].contains("ascii only"));
    let Ok(StartMode::Serve(config)) = start("", Some("/tmp/users")) else { panic!("no flag") };
    assert_eq!(config.sasl_file, None, "without -S the file means nothing");
}

#[test]
fn help_version_and_license_are_printed() {
    let text = |line: &str| match start(line) {
        Ok(StartMode::Print(text)) => text,
        other => panic!("{line}: {other:?}"),
    };
    assert_eq!(text("-V"), "memcached 1.6.45\n");
    assert_eq!(text("--enable-ssl --version"), "memcached 1.6.45\n");
    let help = text("-d -h");
    assert!(help.starts_with(concat!(
        "memcached 1.6.45\nringcached ",
        env!("CARGO_PKG_VERSION"),
        "\n"
    )));
    for letter in "psalmMctIRbCFAdPuvVhLkBnforXWDUeNSYZi".chars() {
        assert!(help.contains(&format!("  -{letter}")), "-{letter} is missing in\n{help}");
    }
    assert!(text("-i").contains("MIT"));
}

#[test]
fn the_environment_names_the_port_file() {
    let env = |name: &str| (name == "MEMCACHED_PORT_FILENAME").then(|| "/tmp/ports".to_owned());
    let Ok(StartMode::Serve(config)) = Config::from_args(["ringcached".into()].into_iter(), &env)
    else {
        panic!("no flag at all is a valid command line");
    };
    assert_eq!(config.process.port_file, Some(PathBuf::from("/tmp/ports")));
}

#[test]
fn peers_need_a_port_and_numbers() {
    let config = config("--replication-port 1 --node-number 0 --peer a:1 --peer b:1");
    assert_eq!(config.replication.links.sources(), ["a:1", "b:1"]);
    for line in [
        "--peer a:1 --node-number 1",
        "--peer a:1 --replication-port 1",
        "--peer a:1 --replication-port 1 --node-number 1 --replica-of b:1",
    ] {
        assert_eq!(start(line).unwrap_err().exit_code, super::EXIT_USAGE, "{line}");
    }
    for line in ["--peer a:1 --peer a:1", "--peer a", "--peer :1", "--peer a:b"] {
        assert!(start(&format!("{line} --replication-port 1 --node-number 1")).is_err(), "{line}");
    }
}
