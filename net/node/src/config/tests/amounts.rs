//! Tests of numbers with units and other additions, which memcached accepts by ignoring them.

use super::{assert_refused, config};

#[test]
fn every_numeric_flag_accepts_what_is_clear() {
    for (written, plain) in [
        ("-m 512m", "-m 512"),
        ("-m512MB", "-m 512"),
        ("--memory-limit=1g", "-m 1024"),
        ("-m 1.5Gi", "-m 1536"),
        ("-m 409.6", "-m 409"),
        ("-I 5M", "-I 5242880"),
        ("-I 5mb", "-I 5242880"),
        ("-I 2048B", "-I 2k"),
        ("-m 4G -I 1G", "-m 4096 -I 1024m"),
        ("-c 4096.0 -t 2.0 -R 40, -b 64;", "-c 4096 -t 2 -R 40 -b 64"),
        ("-b -1", "-b 2147483647"),
        ("-p 11212:11212", "-p 11212"),
        ("-p 11212/TCP -U 11213/udp", "-p 11212 -U 11213"),
        ("-p 11212, -U 00", "-p 11212"),
        ("-a 1777", "-a 777"),
        ("-a 0770,", "-a 770"),
        ("-n 72b -N 1.0 -f 1.5,", "-n 72 -N 1 -f 1.5"),
        ("-o idle_timeout=600s", "-o idle_timeout=600"),
        ("-o idle_timeout=10M", "-o idle_timeout=600"),
        ("-o tail_repair_time=1h,temporary_ttl=61s", "-o tail_repair_time=3600,temporary_ttl=61"),
        ("-o hot_lru_pct=10%,warm_lru_pct=30%", "-o hot_lru_pct=10,warm_lru_pct=30"),
        ("-o lru_crawler_sleep=1ms,hashpower=20.0", "-o lru_crawler_sleep=1000,hashpower=20"),
        ("-o slab_chunk_max=1m,hot_max_factor=0.5;", "-o slab_chunk_max=1024,hot_max_factor=0.5"),
        ("-o worker_logbuf_size=1MB", "-o worker_logbuf_size=1024"),
        ("-o ssl_wbuf_size=32k,ssl_keyformat=der", "-o ssl_wbuf_size=32,ssl_keyformat=DER"),
        ("-o ext_page_size=64m,ext_item_age=1h", "-o ext_page_size=64,ext_item_age=3600"),
    ] {
        let [written_config, plain_config] = [written, plain].map(|line| {
            // These quote the command line.
            super::Config { ignored_options: Vec::new(), ..config(line) }
        });
        assert_eq!(written_config, plain_config, "{written}");
    }
}

#[test]
fn an_unclear_number_is_refused_with_the_expected_form() {
    assert_refused(&[
        ("-m 1,024", 64, "should be megabytes, or a size such as 512m or 2g"),
        ("-m 50%", 64, "should be megabytes"),
        ("-m 64k", 64, "should be megabytes"),
        ("-m 65t", 64, "up to 67108864 (-m 65t)"),
        ("-I 2x", 64, "should be bytes, or a size"),
        ("-I 2g", 64, "higher than a gigabyte"),
        ("-c 10k", 1, "should be a whole number, without a unit"),
        ("-c 10.000", 1, "should be a whole number"),
        ("-c 2147483648", 1, "should be at most 2147483647"),
        ("-t 500m", 1, "should be a whole number"),
        ("-t 65536", 1, "must be at most 256"),
        ("-p 11211:11212", 64, "Invalid port number"),
        ("-p 11211/udp", 64, "Invalid port number"),
        ("-p 0.5", 64, "Invalid port number"),
        ("-o idle_timeout=5k", 1, "should be seconds, or a time"),
        ("-o idle_timeout=-1", 1, "should be seconds"),
        ("-o hashpower=16m", 1, "should be a whole number"),
    ]);
}
