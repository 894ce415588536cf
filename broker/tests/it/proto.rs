//! Checks that `proto/peer.rs` is the code that is generated from `proto/peer.proto`. The generated
//! code is kept in the repository, so that building AKLight needs no generator.

use std::fs;
use std::path::Path;

#[test]
fn the_generated_code_is_up_to_date() {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("proto");
    let out = tempfile::tempdir().expect("a directory");
    let descriptors = protox::compile(["peer.proto"], [&proto]).expect("it compiles");

    // Every field of the type `bytes` becomes a `Bytes`, which is a slice of the received data and
    // not a copy.
    let generator = tonic_prost_build::configure()
        .bytes(".")
        .build_transport(false);
    let generator = generator.codec_path("crate::peer::wire::Codec");
    generator
        .out_dir(out.path())
        .compile_fds(descriptors)
        .expect("it is generated");

    let generated = fs::read_to_string(out.path().join("aklight.peer.v1.rs")).expect("it is there");
    let checked_in = proto.join("peer.rs");
    if fs::read_to_string(&checked_in).ok().as_ref() != Some(&generated) {
        let new = Path::new(env!("CARGO_TARGET_TMPDIR")).join("peer.rs");
        fs::write(&new, generated).expect("it is written");
        let old = checked_in.display();
        let new = new.display();
        panic!("{old} is out of date; run cp {new} {old}");
    }
}
