//! Access control.

mod prep;
mod rows;

pub(crate) use prep::{
    POOL_GROWN, Servers, create_token, delete_token, enable_joining, forget_tokens, grow_pool, join,
    required_authority, revoke, set_revoked, take_number, unrevoke,
};
pub(crate) use rows::{
    AuthorityRow, TokenFault, TokenRow, authority, authority_key, holder_key, holder_page, holders_on,
    is_revoked, revocations, token_infos, token_key,
};
