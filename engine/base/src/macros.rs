//! Macros for implementations that have no logic of their own.

/// Implements `Debug` for a type that cannot derive it, and shows only the listed fields.
///
/// `opaque_debug!(Shard<K>, id)` prints `Shard { id: 1, .. }`, whether or not `K` is `Debug`.
/// `id in source.manifest` shows `self.source.manifest.id` instead. `"text" for Type` prints that.
#[macro_export]
macro_rules! opaque_debug {
    ($text:literal for $name:ident $(<$param:ident>)?) => {
        impl $(<$param>)? std::fmt::Debug for $name $(<$param>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str($text)
            }
        }
    };
    (
        $name:ident $(<$($life:lifetime $(,)?)? $($param:ident $(: $bound:ident)?),*>)?
        $(, $field:ident $(in $($owner:tt).+)?)*
    ) => {
        impl $(<$($param $(: $bound)?),*>)? std::fmt::Debug for $name $(<$($life,)? $($param),*>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name))
                    $(.field(stringify!($field), &self $($(.$owner)+)? .$field))*
                    .finish_non_exhaustive()
            }
        }
    };
}

/// Implements each listed method by calling the method of the same name on `$inner`.
#[macro_export]
macro_rules! delegate {
    (
        to $inner:expr;
        $(fn $name:ident(&$($receiver:ident)+ $(, $arg:ident: $input:ty)*) $(-> $output:ty)?;)+
    ) => {
        $(fn $name(&$($receiver)+ $(, $arg: $input)*) $(-> $output)? {
            $inner.$name($($arg),*)
        })+
    };
}

/// Declares an enum whose numbers are part of a format, and `from_repr`, which decodes them.
#[macro_export]
macro_rules! numbered {
    (
        $(#[$meta:meta])*
        $vis:vis enum $name:ident: $repr:ident { $($(#[$doc:meta])* $variant:ident = $n:literal,)+ }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr($repr)]
        $vis enum $name { $($(#[$doc])* $variant = $n,)+ }

        impl $name {
            #[inline]
            fn from_repr(number: $repr) -> Option<Self> {
                match number {
                    $($n => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }
    };
}
