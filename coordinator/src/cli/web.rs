//! `web login`, and `rollout report`: the page in a browser, and as a file.

use std::path::Path;

use clap::Subcommand;
use grayfin_language::Language;
use grayfin_proto::{
    MESSAGE_MAX,
    v1::{Empty, PageRequest, web_client::WebClient},
};
use grayfin_types::{Code, RolloutId};
use serde_json::json;

use crate::{
    cli::{
        client::Client,
        output::{Error, Exit, Output},
        show::{self, READ_MAX},
    },
    web::{DRAW_MAX, Page},
};

#[derive(Debug, Subcommand)]
pub(crate) enum WebCommand {
    /// Print a link that opens the web UI with your rights; it works once, for five minutes
    Login,
}

pub(crate) async fn login(client: &Client, output: Output) -> Result<Exit, Error> {
    let call = async |channel| WebClient::new(channel).login(Empty {}).await;
    let link = client.call(READ_MAX, call).await?;
    let minutes = link.valid_ms / 60_000;
    output.print_note(&format!(
        "Open this within {minutes} minutes. It works once, and shows what you may see:"
    ));
    output.print_json_or_text(&json!({ "url": link.url, "valid_ms": link.valid_ms }), || {
        format!("{}\n", link.url)
    })?;
    Ok(Exit::Done)
}

pub(crate) async fn report(
    client: &Client,
    id: Option<&RolloutId>,
    file: &Path,
    language: Option<Language>,
    output: Output,
) -> Result<Exit, Error> {
    let id = show::fetch_rollout(client, id).await?.id;
    let language = language.map(Language::code).unwrap_or_default().to_owned();
    let request = PageRequest { path: format!("/report/{id}"), for_operator: false, language };
    let call = async |channel| {
        let mut pages = WebClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
        pages.draw(request.clone()).await
    };
    let page: Page = client.fetch_document("Page", DRAW_MAX, call).await?;
    if page.is_missing {
        return Err(Error::refused(
            Code::NoSuchObject,
            format!("rollout `{id}` was just forgotten"),
        ));
    }

    let result = tokio::fs::write(file, page.to_standalone_html()).await;
    result.map_err(|e| Error::usage(format!("write `{}`: {e}", file.display())))?;

    let text = || format!("The report of {} is in {}.\n", page.title, file.display());
    let document = json!({ "id": id, "file": file.to_string_lossy(), "summary": page.summary });
    output.print_json_or_text(&document, text)?;
    Ok(Exit::Done)
}
