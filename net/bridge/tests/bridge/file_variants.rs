//! Files as people and spreadsheets save them: each has the result of a clean file, or is refused
//! with its cause, its line and a remedy that works.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;

use flate2::Compression;
use flate2::write::GzEncoder;
use ringcache_test_support::server::Directory;
use serde_json::{Value, json};

use crate::harness::Bridge;

const BY_ID: &str = ", key = 'u:{id}'";
const NAME_BY_ID: &str = ", key = 'u:{id}', value = '{name}'";

fn config(path: &str, settings: &str) -> String {
    let to = "to = { type = 'file', path = 'out.jsonl' }";
    format!("[pipeline.p]\nfrom = {{ type = 'file', path = '{path}'{settings} }}\n{to}\n")
}

/// The keys and values that an import has written.
fn output(folder: &Directory) -> Vec<[String; 2]> {
    let pair = |line: &str| {
        let change: Value = serde_json::from_str(line).unwrap();
        ["key", "value"].map(|field| change[field].as_str().unwrap_or("-").to_owned())
    };
    fs::read_to_string(folder.path().join("out.jsonl")).unwrap().lines().map(pair).collect()
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// The same lines with other line ends, blank lines and encodings.
fn saved_forms(text: &str) -> Vec<Vec<u8>> {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        text.into(),
        text.replace('\n', "\r").into(),
        text.replacen('\n', "\r\n", 1).trim_end_matches('\n').into(),
        text.replace('\n', "\n\n  \n").into(),
        utf16(&marked, u16::to_be_bytes),
        utf16(text, u16::to_le_bytes),
        gzip(&utf16(&marked, u16::to_le_bytes)),
        marked.into(),
    ]
}

/// Imports a folder with every saved form of every text.
#[track_caller]
fn assert_all_yield(extension: &str, settings: &str, texts: &[&str], expected: &[[&str; 2]]) {
    let folder = Directory::create();
    fs::create_dir_all(folder.path().join("in/.git")).unwrap();
    for clutter in
        [".DS_Store", "._a.csv", "~$a.csv", ".~lock.a.csv#", "Thumbs.db", "_SUCCESS", "a.csv~"]
    {
        folder.write(&format!("in/{clutter}"), b"\0\x05\xff");
    }
    let files: Vec<_> = texts.iter().flat_map(|text| saved_forms(text)).collect();
    for (number, bytes) in files.iter().enumerate() {
        folder.write(&format!("in/{number:03}.{extension}"), bytes);
    }
    Bridge::start(&folder, &config("in", &format!("{settings}, parallel = 1"))).succeeds();
    let found = output(&folder);
    for (rows, bytes) in found.chunks(expected.len()).zip(&files) {
        assert_eq!(rows, expected, "{}", bytes.escape_ascii());
    }
    assert_eq!(found.len(), files.len() * expected.len());
}

#[test]
fn variants_of_a_table_have_the_same_result() {
    let texts = [
        "id,name\n1,Zoë\n2,\"A, B; C\"\n",
        "id;name\n1;Zoë\n2;\"A, B; C\"\n",
        "id\tname\n1\tZoë\n2\tA, B; C\n",
        "id|name\n1|Zoë\n2|A, B; C\n",
        "sep=:\nid:name\n1:Zoë\n2:A, B; C\n",
        "ID,Name\n1,Zoë\n2,\"A, B; C\"\n",
        " id , name \n 1\u{a0},\tZoë \n2 , \"A, B; C\" \n",
        "\"id\",\"name\"\n\"1\",\"Zoë\"\n\"2\",\"A, B; C\"\n",
        "id,name,,\n1,Zoë,,\n,,,\n2,\"A, B; C\"\n,\n",
        ",,\n,id,name\n,1,Zoë\n,2,\"A, B; C\"\n",
        "Users, by id, 2024\nid;name\n1;Zoë\n2;\"A, B; C\"\n",
        "ID\nid;name\n1;Zoë\n2;\"A, B; C\"\n",
        "Users,\nExported,today\n,\nid,name\n1,Zoë\n2,\"A, B; C\"\n",
        "id,name\n1,Zoë\n\u{feff}id,name\n2,\"A, B; C\"\n",
    ];
    let objects =
        [["u:1", r#"{"id":"1","name":"Zoë"}"#], ["u:2", r#"{"id":"2","name":"A, B; C"}"#]];
    assert_all_yield("CSV", BY_ID, &texts, &objects);
    assert_all_yield("tsv.GZ", NAME_BY_ID, &texts, &[["u:1", "Zoë"], ["u:2", "A, B; C"]]);
    let with_index = [["u:1", r#"{"":"0","id":"1","Name":"5\" disk"}"#]];
    assert_all_yield("csv", BY_ID, &[",id,Name\n0,1,5\" disk\n"], &with_index);
}

#[test]
fn variants_of_changes_have_the_same_result() {
    let expected = [["a", " é"], ["b", "-"]];
    let tables = [
        "event,key,value\nset,a,\" é\"\ndelete,b,\n",
        "Cache\nEvent; KEY; Value; Expires\n; a; \" é\"; 4000000000.0\nDELETE; b;;\n",
        "event;key;key_base64;value;value_base64;flags;expires;version;cause\n\
         set;a;; é;;0;0;7;\ndelete;b;;;;;;7;\n",
    ];
    assert_all_yield("csv", "", &tables, &expected);
    assert_all_yield("csv", "", &["key,value\n a , b \nc,  \n"], &[["a", "b"], ["c", "  "]]);
    let lines = [
        "{\"key\":\"a\",\"value\":\" é\"}\n{\"event\":\"delete\",\"key\":\"b\",\"value\":null}\n",
        " {\"Key\":\"a\",\"VALUE\":\" \\u00e9\",\"flags\":\"1\"} \n\
         {\"Event\":\"Delete\",\"key\":\"b\",\"version\":18446744073709551615}\n",
    ];
    assert_all_yield("JSONL", "", &lines, &expected);
    let rows = ["{\"id\":1,\"name\":\"é\",\"Name\":2}\n", "\t{\"Name\":\"é\",\"ID\":\"1\"} \n"];
    assert_all_yield("ndjson", NAME_BY_ID, &rows, &[["u:1", "é"]]);
    let (one, two) = (r#"{"id":1,"a":[1,{"b":"], \"\\"}]}"#, r#"{"id":2}"#);
    let pretty = format!("\n[\n  {one} ,\n  {{\n\t\"id\" : 2\n  }}\n]\n");
    let texts = [pretty, format!("[{one},{two}]"), format!("\n{one}\n{two}\n")];
    let texts = texts.each_ref().map(String::as_str);
    assert_all_yield("json", BY_ID, &texts, &[["u:1", one], ["u:2", two]]);
}

/// Checks the message for a file, and then the one record that it yields with `remedy`.
#[track_caller]
fn assert_remedy(file: (&str, &[u8]), settings: &str, message: &str, remedy: &str, row: [&str; 2]) {
    let (folder, (name, bytes)) = (Directory::create(), file);
    folder.write(name, bytes);
    let mut bridge = Bridge::start(&folder, &config(name, settings));
    assert_eq!(bridge.process.wait().code(), Some(1));
    let (log, (setting, _)) = (bridge.process.log(), remedy.split_once(' ').unwrap());
    assert!(log.contains(&format!("{name}:{message}")) && log.contains(setting), "{log}");
    // Other quoting changes the rows before the checkpoint too.
    let restarts = setting == "quotes" || log.contains("--restart");
    let arguments = if restarts { &["run", "--restart"][..] } else { &["run"] };
    Bridge::start_with(&folder, &config(name, &format!("{settings}, {remedy}")), arguments)
        .succeeds();
    assert_eq!(output(&folder), [row]);
}

#[test]
fn ambiguous_rows_name_the_setting_that_resolves_them() {
    let table = |bytes: &[u8], message, remedy, row| {
        assert_remedy(("a.csv", bytes), NAME_BY_ID, message, remedy, row);
    };
    let latin = "encoding = 'windows-1252'";
    table(b"id,name\n\nzo\xeb,\x80\n", "3: text is not UTF-8", latin, ["u:zoë", "€"]);
    table(b"id,name,gr\xf6\xdfe\n1,a,2\n", "1: the header is not UTF-8", latin, ["u:1", "a"]);
    table(b"id,name\n1,\x95\x5c\n", "2: text is not", "encoding = 'shift_jis'", ["u:1", "表"]);
    table(b"id,name\n ,Bob\n,\n", "2: `id` is empty", "allow_empty_fields = true", ["u:", "Bob"]);
    table(b"id:name\n1:a\n", "1: no column `id`", "delimiter = ':'", ["u:1", "a"]);
    table(b"a,b\nid,name\n1,a\n", "2: this line has the", "header_line = 2", ["u:1", "a"]);
    let titled = b"Report;ID;name\n\nid;name;city\n1;a;b\n";
    table(titled, "3: this line looks like a header", "header_line = 3", ["u:1", "a"]);
    table(b"id,name\n1,CAF\xc9\xae\xfc\n\x1a", "2: text is not", latin, ["u:1", "CAFÉ®ü"]);
    table(b"id,name,\n1,a,b\n", "2: column 3 has text", "ignore_columns = ['']", ["u:1", "a"]);
    let escaped = b"id,name\n1,\"\\\"a\\\" \\\\ \\d\"\n";
    table(escaped, "2: text follows a closing", "quotes = 'backslash'", ["u:1", "\"a\" \\ \\d"]);
    table(b"id\tname\n1\t\"a\" b\n", "2: text follows", "quotes = 'none'", ["u:1", "\"a\" b"]);
    let line = |bytes: &[u8], message, remedy, row| {
        assert_remedy(("a.jsonl", bytes), NAME_BY_ID, message, remedy, row);
    };
    line(b"\r{\"id\":1,\"name\":\"\xe9\"}", "2: not UTF-8", latin, ["u:1", "é"]);
    line(br#"{"id":"","name":1}"#, "1: `id` is empty", "allow_empty_fields = true", ["u:", "1"]);
}

#[test]
fn ambiguous_changes_name_the_setting_that_resolves_them() {
    let (unknown, ignore) = ("1: unknown column `ttl`", "ignore_columns = ['TTL']");
    assert_remedy(("a.csv", b"key,value,ttl\na,1,60\n"), "", unknown, ignore, ["a", "1"]);
    let line = br#"{"key":"a","value":"1","ttl":60}"#;
    assert_remedy(("a.jsonl", line), "", unknown, ignore, ["a", "1"]);
    let (table, past) = (b"key,value,expires\na,1,3600\n", "2: `expires` is a Unix time");
    assert_remedy(("a.csv", table), "", past, "allow_expired = true", ["a", "1"]);
    let missing = "1: no column `key`";
    assert_remedy(("a.csv", b"id\n1\n"), "", missing, "key = '{id}'", ["1", r#"{"id":"1"}"#]);
}

#[test]
fn broken_files_are_refused_with_the_line_that_an_editor_shows() {
    let surrogate = [utf16("\u{feff}id,name\n1,", u16::to_le_bytes), vec![0, 0xd8]].concat();
    let cases: &[(&str, &[u8], &str, &str)] = &[
        ("a.csv", b"id,name\n\n1,\"a\r\nb\"\r\r2,x,y\n", BY_ID, "a.csv:6: 3 columns instead of 2"),
        ("a.csv", b"id,name\n1,\"Ada\n2,Bob\n3,\"Cy\"\n", BY_ID, "quote is missing in line 2"),
        ("a.csv", b"id,name,note\n1,Doe, John,\n", BY_ID, "a.csv:2: 4 columns instead of 3"),
        ("a.csv", b"id,name,name\n1,a,b\n", BY_ID, "a.csv:1: two columns are named `name`"),
        ("a.csv", b"Id,ID\n1,2\n", BY_ID, "a.csv:1: two columns are named `id`"),
        (
            "a.csv",
            b"Title\n\nno;\x1b[2J\n",
            BY_ID,
            r"a.csv:3: no column `id` among (no, \u{1b}[2J)",
        ),
        ("a.csv", &surrogate, BY_ID, "a.csv:2: text is not UTF-8"),
        ("a.csv", b"\xff\xfe\0\0i\0\0\0", BY_ID, "UTF-32"),
        ("a.csv", b"PK\x03\x04", BY_ID, "save it as CSV"),
        ("a.csv", b"", BY_ID, "the file is empty"),
        ("a.json", b"", "", "a.json: the file is empty"),
        ("a.jsonl", b"\n", BY_ID, "a.jsonl: the file is empty"),
        ("a.csv", b"key,value\n,1\n", "", "a.csv:2: `key` is empty"),
        ("a.csv", b"key,value,expires\na,1,2030-01-01\n", "", "a.csv:2: `expires` must be a Unix"),
        ("a.json", b"[{\"id\":1},\n{\"id\":2}", BY_ID, "line 2: the file ends inside the array"),
        ("a.json", b"[]\n[{\"id\":1}]", BY_ID, "line 2: text follows the array"),
        ("a.json", b"[\r\n{\"id\":1 2}]", BY_ID, "a.json:2: invalid JSON"),
        ("a.json", b"[1]", BY_ID, "each element of the array must be an object"),
        ("a.jsonl", b"[{\"id\":1}]", BY_ID, "a.jsonl:1: invalid JSON lines: an array"),
        ("a.jsonl", b"\n{\n\"id\":1\n}", BY_ID, "each object must be on one line"),
        ("a.jsonl", br#"{"id":1,"id":2}"#, BY_ID, "a.jsonl:1: two members are named `id`"),
    ];
    for (name, bytes, settings, message) in cases {
        let folder = Directory::create();
        folder.write(name, bytes);
        Bridge::start(&folder, &config(name, settings)).fails_with(message);
    }
}

#[test]
fn check_reads_the_header_and_no_policy_skips_rows_behind_a_broken_quote() {
    let folder = Directory::create();
    folder.write("a.csv", "id,name\n1,\"Ada\n2,Bob\n3,\"Cy\"\n4,Di\n");
    let wrong = config("a.csv", ", key = '{login}'");
    Bridge::start_with(&folder, &wrong, &["check"]).fails_with("a.csv:1: no column `login`");
    Bridge::start(&folder, &(config("a.csv", BY_ID) + "on_error = 'skip'")).fails_with("a.csv:2: ");
}

#[test]
fn check_finds_an_export_that_cannot_be_written() {
    let folder = Directory::create();
    folder.write("a.csv", "key,value\n");
    fs::create_dir(folder.path().join("out.jsonl.partial")).unwrap();
    Bridge::start_with(&folder, &config("a.csv", ""), &["check"]).fails_with("cannot write");
}

#[test]
fn an_identifier_that_became_a_decimal_number_is_reported() {
    let folder = Directory::create();
    for id in ["12.0", "1.2E+11"] {
        folder.write("a.csv", format!("id\n10.0.0.0\nv1.0\n{id}\n"));
        let log = Bridge::start(&folder, &config("a.csv", BY_ID)).succeeds();
        assert!(log.contains(&format!("a.csv:4: the key `u:{id}`")), "{log}");
    }
}

#[test]
fn doubtful_input_is_imported_with_a_warning() {
    let folder = Directory::create();
    fs::create_dir(folder.path().join("in")).unwrap();
    folder.write("in/a.csv", b"Keys\nkey,value,expires\na, \xe9 ,1700000000\nTotal,1,\n");
    folder.write("in/b.csv", "key,value\nb,é\n");
    folder.write("in/c.csv", "");
    let settings = ", trim = false, encoding = 'latin1', parallel = 1";
    let log = Bridge::start(&folder, &config("in", settings)).succeeds();
    for text in
        ["a.csv:2: this is the header", "a.csv:3: `expires`", "a.csv:4: the last", "c.csv has no"]
    {
        assert!(log.contains(text), "{text} is not in {log}");
    }
    assert_eq!(output(&folder), [["a", " é "], ["Total", "1"], ["b", "é"]]);
}

#[test]
fn valid_text_that_means_something_else_is_noticed() {
    let folder = Directory::create();
    let import = |text: &[u8], settings: &str| {
        folder.write("a.csv", text);
        Bridge::start_with(&folder, &config("a.csv", settings), &["run", "--restart"])
    };
    import(b"id;name\n1;Ada\n;\nOrders;\nid;total\n1;99\n", BY_ID).fails_with("a.csv:5: this line");
    for text in ["id,name\n1,\"Ada\n2,Bob\n3,Cy 5\"\n", "id,a,b\r\n1,x,\"\r\n2,y,\"\r\n"] {
        assert!(import(text.as_bytes(), BY_ID).succeeds().contains("a.csv:2: the lines up to"));
    }
    let plain = import(b"id,name\n1,\"two\nlines\"\n7,id\n", BY_ID).succeeds();
    assert!(!plain.contains("WARN"), "{plain}");
    import(b"id,name\n5,CAF\xc9\xae\n", &format!("{NAME_BY_ID}, encoding = 'latin1'")).succeeds();
    assert_eq!(output(&folder), [["u:5", "CAFÉ®"]]);
}

#[test]
fn a_remedy_resumes_within_a_converted_file() {
    let folder = Directory::create();
    let rows: String = (1..=5000).map(|id| format!("{id};\"a\r\nb\"\r\n\r\n")).collect();
    let text = format!("\u{feff}Users\r\nID;Name\r\n{rows};last\r\n");
    folder.write("a.csv.gz", gzip(&utf16(&text, u16::to_le_bytes)));
    Bridge::start(&folder, &config("a.csv.gz", NAME_BY_ID)).fails_with("a.csv.gz:15003: `id`");
    let remedy = config("a.csv.gz", &format!("{NAME_BY_ID}, allow_empty_fields = true"));
    assert!(Bridge::start(&folder, &remedy).succeeds().contains(": 905 changes"));
    let keys = (1..=5000).map(|id| format!("u:{id}")).chain(["u:".to_owned()]);
    assert!(output(&folder).into_iter().map(|[key, _]| key).eq(keys));
}

/// Release 52dbbb8b listed hidden files, and counted the records of a file instead of its lines.
#[test]
fn a_released_checkpoint_within_a_table_is_resumed() {
    let folder = Directory::create();
    fs::create_dir(folder.path().join("in")).unwrap();
    let plan = ["in/.a.csv", "in/b.csv"].map(|name| {
        let file = fs::metadata(folder.write(name, "id,name\n\n1,\"a\nb\"\n2,c\n,d\n")).unwrap();
        json!([name, file.len(), file.mtime(), file.mtime_nsec()])
    });
    Bridge::start(&folder, &config("in", NAME_BY_ID)).fails_with("`id` is empty");
    let mut checkpoint: Value =
        serde_json::from_slice(&fs::read(folder.path().join("state/p.json")).unwrap()).unwrap();
    checkpoint["source"] = json!({"parts": 2, "plan": plan, "remaining": {"0": 0, "1": 2}});
    folder.write("state/p.json", checkpoint.to_string());
    let remedy = config("in", &format!("{NAME_BY_ID}, allow_empty_fields = true"));
    Bridge::start(&folder, &remedy).succeeds();
    assert_eq!(output(&folder), [["u:2", "c"], ["u:", "d"]]);
}

#[test]
fn an_export_without_formulas_imports_unchanged() {
    let folder = Directory::create();
    let line = |fields: &str| format!("{{\"event\":\"set\",{fields},\"flags\":0,\"expires\":0}}\n");
    let texts = ["=1+1", "+1", "-1", "@a", "\\t=1", " =1", "a;=1", "a\\n=1", "'=1", "a=b"];
    let lines = texts.map(|text| line(&format!(r#""key":"{text}","value":"{text}""#))).concat()
        + &line(r#""key_base64":"+w==","value_base64":"+w==""#);
    folder.write("a.jsonl", &lines);
    let export = config("a.jsonl", "").replace("out.jsonl'", "b.csv', escape_formulas = true");
    Bridge::start(&folder, &export).succeeds();
    let table = fs::read_to_string(folder.path().join("b.csv")).unwrap();
    for cell in table.split([',', ';', '\t', '\n']) {
        assert!(!cell.trim_start_matches([' ', '"']).starts_with(['=', '+', '-', '@']), "{cell}");
    }
    assert!(table.contains("set,a=b,,a=b,"), "harmless text stays readable: {table}");
    Bridge::start(&folder, &config("b.csv", "")).succeeds();
    assert_eq!(fs::read_to_string(folder.path().join("out.jsonl")).unwrap(), lines);
}

#[test]
fn a_query_with_two_columns_of_one_name_is_refused_if_they_are_used() {
    let folder = Directory::create();
    folder.write("empty.sqlite", "");
    let load = |columns: &str, settings: &str| {
        let from = format!("'sql', url = 'sqlite:empty.sqlite', query = 'SELECT {columns}'");
        Bridge::start(&folder, &config("", settings).replacen("'file', path = ''", &from, 1))
    };
    load("1 AS id, 2 AS a, 3 AS a", BY_ID).fails_with("two columns are named `a`");
    load("1 AS id, 2 AS id, 3 AS name", NAME_BY_ID).fails_with("two columns are named `id`");
    load("1 AS id, 2 AS name, 3 AS a, 4 AS a", NAME_BY_ID).succeeds();
    load("1 AS id, 2 AS a, 3 AS b", BY_ID).succeeds();
    assert_eq!(output(&folder), [["u:1", r#"{"id":1,"a":2,"b":3}"#]]);
}
