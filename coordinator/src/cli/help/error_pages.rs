//! The page of each error code. A code without a page does not compile.

use grayfin_types::{Code, match_code};

pub(super) const fn english(code: Code) -> &'static str {
    macro_rules! page {
        ($code:literal) => {
            include_str!(concat!("../../../../docs/errors/", $code, ".md"))
        };
    }
    match_code!(code, page)
}

pub(super) const fn chinese(code: Code) -> &'static str {
    macro_rules! page {
        ($code:literal) => {
            include_str!(concat!("../../../../docs/zh/errors/", $code, ".md"))
        };
    }
    match_code!(code, page)
}
