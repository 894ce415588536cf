//! Lets a field of the public JSON have two names, for the one release in which clients change to the new name.

/// Declares a type for `#[serde(flatten, with = "Type")]` on a `u64`. The number is written under its new name and its
/// old name, and is read from either or both. (`#[serde(alias)]` rejects an object that has both.)
#[macro_export]
macro_rules! renamed_field {
    ($type:ident, $new:tt, $old:tt) => {
        #[derive(serde::Serialize, serde::Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        struct $type {
            #[serde(default, rename = $new)]
            new: u64,
            #[serde(default, rename = $old)]
            #[cfg_attr(feature = "openapi", schema(deprecated))]
            old: u64,
        }

        impl $type {
            fn serialize<S: serde::Serializer>(value: &u64, out: S) -> Result<S::Ok, S::Error> {
                serde::Serialize::serialize(&Self { new: *value, old: *value }, out)
            }

            fn deserialize<'de, D: serde::Deserializer<'de>>(json: D) -> Result<u64, D::Error> {
                serde::Deserialize::deserialize(json).map(|Self { new, old }| new.max(old))
            }
        }
    };
}
