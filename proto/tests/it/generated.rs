//! Checks that the generated code matches the `.proto` files and that those stay backward
//! compatible. With `CORACLE_REGENERATE=1`, which `./x fix` sets, it regenerates instead of
//! comparing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{env, fs};

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// The gRPC services, which reflection exposes.
const PUBLIC: [&str; 9] = [
    "coracle/v1/kv.proto",
    "coracle/v1/cluster.proto",
    "coracle/v1/import.proto",
    "coracle/v1/admin.proto",
    "coracle/v1/access.proto",
    "coracle/v1/backup.proto",
    "coracle/v1/standby.proto",
    "coracle/v1/diagnosis.proto",
    "coracle/v1/recovery.proto",
];
/// The node-to-node protocol.
const PEER: &str = "coracle/peer/v1/peer.proto";

#[test]
fn generated_code_is_what_the_proto_files_say() {
    let mut wanted = generate();
    wanted.insert("descriptor.bin".into(), without_comments(compile(&PUBLIC)).encode_to_vec());

    let dir = crate_dir().join("src/generated");
    if regenerating() {
        for (name, bytes) in &wanted {
            write_if_changed(&dir.join(name), bytes);
        }
    }
    let names: BTreeSet<String> = fs::read_dir(&dir)
        .expect("src/generated exists")
        .map(|entry| entry.expect("readable").file_name().to_string_lossy().into_owned())
        .collect();
    assert_eq!(names, wanted.keys().cloned().collect(), "files of src/generated");
    for (name, bytes) in &wanted {
        let found = fs::read(dir.join(name)).expect("listed above");
        assert!(found == *bytes, "src/generated/{name} is out of date: run ./x fix");
    }
}

/// Published numbers, types and names must not change or disappear. The baseline only grows, so a
/// deliberate break needs a manual edit that shows in review.
#[test]
fn protos_are_backward_compatible() {
    let mut files = PUBLIC.to_vec();
    files.push(PEER);
    let now = listing(&compile(&files));
    let path = crate_dir().join("tests/it/baseline.txt");
    let mut promised = read_baseline(&path);
    let broken = breaking_changes(&promised, &now);
    assert!(broken.is_empty(), "breaking changes:\n{}", broken.join("\n"));
    if regenerating() {
        promised.extend(now.clone());
        let text: String = promised.iter().map(|(k, v)| format!("{k} = {v}\n")).collect();
        write_if_changed(&path, text.as_bytes());
    }
    let unlisted: Vec<_> = now.keys().filter(|key| !promised.contains_key(*key)).collect();
    assert!(unlisted.is_empty(), "not in tests/it/baseline.txt: run ./x fix: {unlisted:?}");
}

#[test]
fn check_detects_each_kind_of_break() {
    let now = listing(&compile(&PUBLIC));
    let key = "field coracle.v1.GetRequest 2";
    assert_eq!(now[key], "bytes key");

    let mut vanished = now.clone();
    vanished.remove(key);
    assert_eq!(breaking_changes(&now, &vanished).len(), 1);

    let mut retyped = now.clone();
    retyped.insert(key.into(), "string key".into());
    assert_eq!(breaking_changes(&now, &retyped).len(), 1);

    let mut grown = now.clone();
    grown.insert("field coracle.v1.GetRequest 99".into(), "uint64 new".into());
    assert!(breaking_changes(&now, &grown).is_empty());

    for expected in [
        "rpc coracle.v1.KvService.Scan",
        "value coracle.v1.Consistency 2",
        "field coracle.v1.PipelineError.MetadataEntry 1",
    ] {
        assert!(now.contains_key(expected), "{expected} is not in the listing");
    }
}

/// Applies breaking edits to the `.proto` files and checks that each is detected.
#[test]
fn breaking_proto_edits_are_detected() {
    let kv = PUBLIC[0];
    for (what, file, from, to) in [
        ("a changed number", kv, "RequestId request_id = 6;", "RequestId request_id = 60;"),
        ("a moved field", kv, "bytes key = 1;\n  // Its", "bytes key = 7;\n  // Its"),
        ("a changed type", kv, "uint64 ttl_ms = 4;", "uint32 ttl_ms = 4;"),
        ("lost zigzag encoding", kv, "sint64 by = 1;", "int64 by = 1;"),
        ("a changed name", kv, "uint64 at_version = 4;", "uint64 version = 4;"),
        ("a removed field", kv, "uint64 staleness_ms = 6;", ""),
        ("repeated to singular", kv, "repeated bytes keys = 2;", "bytes keys = 2;"),
        ("added field presence", kv, "uint64 limit = 5;", "optional uint64 limit = 5;"),
        ("a renumbered value", kv, "CONSISTENCY_ANY = 4;", "CONSISTENCY_ANY = 5;"),
        ("a renamed value", kv, "CONSISTENCY_ANY = 4;", "CONSISTENCY_NONE = 4;"),
        ("a removed method", kv, "rpc Get(GetRequest) returns (GetResponse);", ""),
        ("a changed response", kv, "returns (GetResponse)", "returns (PutResponse)"),
        ("a unary response", kv, "returns (stream ScanResponse)", "returns (ScanResponse)"),
        ("a unary request", kv, "Pipeline(stream Pipe", "Pipeline(Pipe"),
        ("a renamed service", kv, "service KvService", "service KeyService"),
        ("a renamed package", PEER, "package coracle.peer.v1;", "package coracle.peer.v2;"),
    ] {
        let broken = broken_by(file, from, to, listing(&compile(&[file])));
        assert!(!broken.is_empty(), "{what} passes");
    }
}

/// A reserved number must never be reused.
#[test]
fn reservations_are_permanent() {
    let (file, from) = (PUBLIC[0], "message CheckOperation {}");
    let with = |to| listing(&edited(file, from, to));
    let promised = with("message CheckOperation { reserved 3, 5 to 6; reserved \"old\"; }");
    let broken = |to| breaking_changes(&promised, &with(to)).len();
    assert_eq!(broken("message CheckOperation { reserved 3 to 6; reserved \"old\"; }"), 0);
    assert_eq!(broken("message CheckOperation { reserved 3, 5; reserved \"old\"; }"), 1);
    assert_eq!(broken("message CheckOperation { reserved 3, 5 to 6; }"), 1);
    assert_eq!(broken("message CheckOperation { uint64 new = 5; }"), 4);
}

#[test]
fn a_packed_field_stays_packed() {
    let (file, from) = (PUBLIC[0], "message CheckOperation {}");
    let promised =
        listing(&edited(file, from, "message CheckOperation { repeated uint64 a = 1; }"));
    let to = "message CheckOperation { repeated uint64 a = 1 [packed = false]; }";
    assert_eq!(broken_by(file, from, to, promised).len(), 1);
}

fn broken_by(file: &str, from: &str, to: &str, promised: BTreeMap<String, String>) -> Vec<String> {
    breaking_changes(&promised, &listing(&edited(file, from, to)))
}

/// Compiles `file` with one replacement, next to the unchanged other files. Unused definitions
/// compile fine; an edit that does not compile would fail the check anyway.
fn edited(file: &str, from: &str, to: &str) -> FileDescriptorSet {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for name in PUBLIC.iter().chain([&PEER]) {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().expect("in a directory")).expect("a directory");
        let mut text = fs::read_to_string(crate_dir().join("proto").join(name)).expect("there");
        if *name == file {
            assert!(text.contains(from), "{from:?} is not in {file}");
            text = text.replacen(from, to, 1);
        }
        fs::write(path, text).expect("the directory is writable");
    }
    compile_in(dir.path(), &[file])
}

fn crate_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn regenerating() -> bool {
    env::var_os("CORACLE_REGENERATE").is_some_and(|value| value == "1")
}

fn write_if_changed(path: &Path, bytes: &[u8]) {
    if fs::read(path).ok().as_deref() != Some(bytes) {
        fs::write(path, bytes).expect("the checkout is writable");
    }
}

fn compile(files: &[&str]) -> FileDescriptorSet {
    compile_in(&crate_dir().join("proto"), files)
}

fn compile_in(dir: &Path, files: &[&str]) -> FileDescriptorSet {
    protox::compile(files, [dir]).expect("the .proto files compile")
}

/// Strips comments, which would triple the descriptor's size and change it whenever a line moves.
fn without_comments(mut set: FileDescriptorSet) -> FileDescriptorSet {
    for file in &mut set.file {
        file.source_code_info = None;
    }
    set
}

fn generate() -> BTreeMap<String, Vec<u8>> {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut files = PUBLIC.to_vec();
    files.push(PEER);
    tonic_prost_build::configure()
        .build_client(true)
        .build_server(true)
        .codec_path("crate::codec::Codec")
        .bytes(".")
        .btree_map(".")
        // Box these rare, large fields, or they would enlarge every request and response.
        .boxed(".coracle.v1.FixVersionRequest.page")
        .boxed(".coracle.v1.FixVersionResponse.page")
        .boxed(".coracle.v1.ScanRequest.index")
        .emit_rerun_if_changed(false)
        .out_dir(dir.path())
        .compile_fds(compile(&files))
        .expect("code generation");
    fs::read_dir(dir.path())
        .expect("just written")
        .map(|entry| {
            let entry = entry.expect("just written");
            let name = entry.file_name().to_string_lossy().into_owned();
            (name, fs::read(entry.path()).expect("just written"))
        })
        .collect()
}

/// Lists everything that other versions rely on: one line per field, enum value, RPC, and reserved
/// number or name.
fn listing(set: &FileDescriptorSet) -> BTreeMap<String, String> {
    let mut lines = BTreeMap::new();
    for file in &set.file {
        let package = file.package();
        for message in &file.message_type {
            list_message(package, message, &mut lines);
        }
        for enumeration in &file.enum_type {
            list_enum(package, enumeration, &mut lines);
        }
        for service in &file.service {
            for rpc in &service.method {
                let stream = |is: bool| if is { "stream " } else { "" };
                lines.insert(
                    format!("rpc {package}.{}.{}", service.name(), rpc.name()),
                    format!(
                        "({}{}) -> {}{}",
                        stream(rpc.client_streaming()),
                        rpc.input_type(),
                        stream(rpc.server_streaming()),
                        rpc.output_type()
                    ),
                );
            }
        }
    }
    lines
}

fn list_message(scope: &str, message: &DescriptorProto, lines: &mut BTreeMap<String, String>) {
    let name = format!("{scope}.{}", message.name());
    lines.insert(format!("message {name}"), "message".into());
    for field in &message.field {
        lines.insert(format!("field {name} {}", field.number()), describe(message, field));
    }
    for range in &message.reserved_range {
        // A message's reserved range has an exclusive end.
        list_reserved(&name, range.start(), range.end() - 1, lines);
    }
    for reserved in &message.reserved_name {
        lines.insert(format!("reserved {name} {reserved}"), "name".into());
    }
    for nested in &message.nested_type {
        list_message(&name, nested, lines);
    }
    for nested in &message.enum_type {
        list_enum(&name, nested, lines);
    }
}

fn list_enum(scope: &str, enumeration: &EnumDescriptorProto, lines: &mut BTreeMap<String, String>) {
    let name = format!("{scope}.{}", enumeration.name());
    for range in &enumeration.reserved_range {
        list_reserved(&name, range.start(), range.end(), lines);
    }
    for reserved in &enumeration.reserved_name {
        lines.insert(format!("reserved {name} {reserved}"), "name".into());
    }
    for value in &enumeration.value {
        let key = format!("value {scope}.{} {}", enumeration.name(), value.number());
        lines.insert(key, value.name().to_owned());
    }
}

/// Lists each number separately, so that growing a range is not a breaking change.
fn list_reserved(name: &str, first: i32, last: i32, lines: &mut BTreeMap<String, String>) {
    assert!(last - first < 1_000, "reserve single numbers, not the rest of {name}");
    for number in first..=last {
        lines.insert(format!("reserved {name} {number}"), "number".into());
    }
}

/// Formats a field as `[repeated|optional] type name [oneof x] [not packed]`.
fn describe(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let kind = match field.r#type() {
        Type::Message | Type::Enum => field.type_name().to_owned(),
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    let label = match field.label() {
        Label::Repeated => "repeated ",
        _ if field.proto3_optional() => "optional ",
        _ => "",
    };
    let group = match field.oneof_index {
        Some(index) if !field.proto3_optional() => {
            format!(" oneof {}", message.oneof_decl[index as usize].name())
        }
        _ => String::new(),
    };
    let packed = match field.options.as_ref().and_then(|options| options.packed) {
        Some(false) => " not packed",
        _ => "",
    };
    format!("{label}{kind} {}{group}{packed}", field.name())
}

fn read_baseline(path: &Path) -> BTreeMap<String, String> {
    fs::read_to_string(path)
        .unwrap_or_default()
        .lines()
        .map(|line| {
            let (key, value) = line.split_once(" = ").expect("key = value");
            (key.to_owned(), value.to_owned())
        })
        .collect()
}

fn breaking_changes(
    promised: &BTreeMap<String, String>,
    now: &BTreeMap<String, String>,
) -> Vec<String> {
    promised
        .iter()
        .filter_map(|(key, was)| match now.get(key) {
            Some(is) if is == was => None,
            Some(is) => Some(format!("{key}: was {was}, is {is}")),
            None => Some(format!("{key}: was {was}, is gone")),
        })
        .collect()
}
