//! States that are built by hand. `python/tests/ctl/test_reports.py` has those that the package writes.

use evershard_formats::bytes_or_damaged;
use evershard_proto::state_table::{DIM, floats_of};
use proptest::prelude::*;

use super::dtype::Kind;
use super::stored::Blob;
use super::*;

fn framed(text: &str) -> Vec<u8> {
    [&(text.len() as u64).to_le_bytes()[..], text.as_bytes()].concat()
}

fn raw(floats: &[f32]) -> Vec<u8> {
    floats.iter().flat_map(|float| float.to_le_bytes()).collect()
}

/// Two ranks share `bias`. Of the 2 x 3 `weight`, the first has two columns and the second one.
fn state() -> Vec<u8> {
    let version = |columns: usize, values: &[f32]| {
        let tree = format!(
            r#"[{{"best":-Infinity,"I":NaN}},["OrderedDict",[
            ["_orig_mod.bias",["tensor","torch.float32",[2],0,0,"cpu"]],
            ["_extra_state",{{"N":NaN}}],
            ["graph",["sparse"]],
            ["weight",["dtensor",["tensor","torch.float32",[2,{columns}],1,0,"cpu"],
                "Replicate(), Shard(dim=1) over the ranks [[0, 1]]",[2,3],[3,1]]]],null]]"#
        );
        [framed(&tree), raw(values)].concat()
    };
    let first = version(2, &[1.0, 2.0, 4.0, 5.0]);
    let second = version(1, &[3.0, 6.0]);
    let header = format!(r#"{{"ranks":[0,1],"differ":true,"sizes":[8,{},{}]}}"#, first.len(), second.len());
    [framed(&header), raw(&[7.0, 8.0]), first, second].concat()
}

fn layers_of(bytes: &[u8]) -> Result<Layers, LayersError> {
    let mut rows = StateRows::new();
    for (id, floats) in (100..).zip(floats_of(bytes).chunks(DIM as usize)) {
        rows.add(id, floats, false)?;
    }
    Layers::of(rows, 1, Some(Blob::plain(100, bytes.len() as u64)))
}

#[test]
fn shards_are_joined_and_wrappers_are_dropped() {
    let found = layers_of(&state()).expect("layers");
    let values = |at: usize, first: u64| {
        let mut piece = Piece::default();
        piece.read(Some((&found, &found.layers[at])), first, 9).expect("rows");
        piece.values
    };
    assert_eq!(Vec::from_iter(found.layers.iter().map(|layer| layer.name.as_str())), ["bias", "weight"]);
    assert_eq!(found.skipped, ["graph"]);
    assert_eq!(values(0, 0), [7.0, 8.0]);
    assert_eq!(values(1, 0), [1.0, 2.0, 3.0, 4.0, 5.0, 6.0]);
    assert_eq!(values(1, 1), [4.0, 5.0, 6.0]);
}

#[test]
fn narrow_and_wide_types_become_floats() {
    let decoded = |dtype: &str, bytes: &[u8]| {
        let mut values = Vec::new();
        Kind::of(dtype).expect("a type").0.decode(bytes, &mut values);
        values
    };
    assert_eq!(decoded("float8_e4m3fn", &[0x7e, 0xb8, 0x01]), [448.0, -1.0, 1.0 / 512.0]);
    assert_eq!(decoded("float8_e5m2", &[0x7b, 0xfc]), [57344.0, f32::NEG_INFINITY]);
    assert_eq!(decoded("int16", &[0xfe, 0xff, 0, 1]), [-2.0, 256.0]);
    assert_eq!(decoded("uint8", &[0xfe]), [254.0]);
    assert_eq!(decoded("float64", &1e300_f64.to_le_bytes()), [f32::MAX]);
}

/// Whatever is found can be compared with itself, or gives an error.
fn compare_all(bytes: &[u8]) {
    let Ok(found) = layers_of(bytes) else { return };
    for layer in &found.layers {
        if let Ok(diff) = diff_layer(Some((&found, layer)), Some((&found, layer)), 2) {
            assert!(diff.is_same && diff.rows.is_same());
            assert_eq!(diff.rows.a.rows, layer.rows());
        }
    }
}

proptest! {
    #[test]
    fn fuzz_local_state(bytes in bytes_or_damaged(Just(state()))) {
        compare_all(&bytes);
    }

    /// Most random damage ends at the JSON. These numbers pass it.
    #[test]
    fn fuzz_local_state_numbers(
        numbers in prop::array::uniform7(prop_oneof![6 => 0..4_u64, 1 => any::<u64>(), 1 => Just(u64::MAX)]),
    ) {
        let [rows, columns, section, offset, dim, rank, size] = numbers;
        let tensor = format!(r#"["tensor","torch.int16",[{rows},{columns}],{section},{offset},"cpu"]"#);
        let (whole_rows, whole_columns) = (rows.wrapping_mul(2 - dim % 2), columns.wrapping_mul(1 + dim % 2));
        let tree = format!(
            r#"[["OrderedDict",[["a",{tensor}],["b",["frozen","torch.int8",[{rows},{columns}],"cpu","",{offset}]],
            ["c",["dtensor",{tensor},"Shard(dim={dim}) over the ranks [0, {rank}]",[{whole_rows},{whole_columns}],[]]]],null]]"#
        );
        let header = format!(r#"{{"ranks":[0,0],"sizes":[{size},0]}}"#);
        compare_all(&[framed(&header), vec![1; size.min(4) as usize], framed(&tree), vec![2; 20]].concat());
    }
}
