//! Code generation for `#[derive(KeyHash)]`.
//!
//! Invariant: the generated hash never changes, because it decides the key group under which state is stored.

use proc_macro2::TokenStream;
use quote::{format_ident, quote, quote_spanned};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::{Data, DeriveInput, Error, Fields, Path, Result, parse_quote};

use crate::attributes::crate_path;

pub(crate) fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let datastream = crate_path(&input.attrs, "key_hash", "::streamkeeper::datastream")?;
    let arms = match &input.data {
        Data::Struct(data) => vec![hash_match_arm(quote!(Self), &data.fields, quote!(0), &datastream)],
        Data::Enum(data) => {
            let arms = data.variants.iter().map(|variant| {
                let ident = &variant.ident;
                let name = variant.ident.unraw().to_string();
                let seed = quote!(#datastream::KeyHash::key_hash(#name));
                hash_match_arm(quote!(Self::#ident), &variant.fields, seed, &datastream)
            });
            arms.collect()
        }
        Data::Union(_) => {
            return Err(Error::new(input.ident.span(), "`KeyHash` cannot be derived for a union"));
        }
    };

    let mut generics = input.generics.clone();
    generics.type_params_mut().for_each(|param| param.bounds.push(parse_quote!(#datastream::KeyHash)));
    let name = &input.ident;
    let (impl_generics, type_generics, where_clause) = generics.split_for_impl();
    Ok(quote! {
        #[automatically_derived]
        impl #impl_generics #datastream::KeyHash for #name #type_generics #where_clause {
            #[inline]
            fn key_hash(&self) -> u64 {
                match *self { #(#arms)* }
            }
        }
    })
}

/// Generates the match arm that folds the hashes of `fields` into `seed`.
fn hash_match_arm(path: TokenStream, fields: &Fields, seed: TokenStream, datastream: &Path) -> TokenStream {
    let members = fields.members();
    let bindings: Vec<_> = (0..fields.len()).map(|i| format_ident!("field_{i}")).collect();
    let hash = fields.iter().zip(&bindings).fold(seed, |hash, (field, binding)| {
        let ty = &field.ty;
        let field_hash = quote_spanned!(ty.span()=> <#ty as #datastream::KeyHash>::key_hash(#binding));
        quote!(#datastream::__fold_key_hash(#hash, #field_hash))
    });
    quote!(#path { #(#members: ref #bindings),* } => #hash,)
}
