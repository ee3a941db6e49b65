//! Rewrites the service traits that tonic generates, so that plain `async fn` implements them.
//!
//! tonic uses `#[async_trait]`, which adds lifetime bounds to each method. Under such bounds, the
//! compiler does not reuse its proofs that a type is `Send`. It would check all types of a member
//! again for each RPC, which takes longer than all other checks of that crate.

use syn::{Item, ItemTrait, ReturnType, TraitItem, parse_quote};

pub fn rewrite(source: &str) -> syn::Result<String> {
    let mut file = syn::parse_file(source)?;
    file.items.iter_mut().for_each(rewrite_item);
    Ok(prettyplease::unparse(&file))
}

fn rewrite_item(item: &mut Item) {
    match item {
        Item::Trait(service) => rewrite_service(service),
        Item::Mod(module) => {
            if let Some((_braces, items)) = &mut module.content {
                items.iter_mut().for_each(rewrite_item);
            }
        }
        _ => {}
    }
}

/// Turns each `async fn f() -> T` into `fn f() -> impl Future<Output = T> + Send`.
fn rewrite_service(service: &mut ItemTrait) {
    service
        .attrs
        .retain(|attribute| !attribute.path().is_ident("async_trait"));
    for item in &mut service.items {
        if let TraitItem::Fn(method) = item
            && let ReturnType::Type(_arrow, output) = &method.sig.output
        {
            method.sig.output = parse_quote!(-> impl Future<Output = #output> + Send);
            method.sig.asyncness = None;
        }
    }
}
