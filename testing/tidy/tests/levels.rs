//! Checks that code asks the table of rules for a behavior, instead of comparing feature levels.

use pontoon_tidy::sources;

#[test]
fn only_the_table_compares_a_level_with_a_constant() {
    for (path, text) in sources() {
        let is_product = path.starts_with("crates") && !path.to_str().unwrap().contains("tests");
        if !is_product || path.ends_with("store/feature_level.rs") {
            continue;
        }
        let text = text.replace("crate::", "").replace("pontoon_kv::", "");
        for operator in [" < ", " <= ", " > ", " >= ", " == ", " != ", ".includes("] {
            for constant in ["FeatureLevel::", "FeatureLevel("] {
                assert!(
                    !text.contains(&format!("{operator}{constant}")),
                    "{} compares feature levels: name the behavior in `Rules` instead",
                    path.display()
                );
            }
        }
    }
}
