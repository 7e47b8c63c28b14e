//! Renders the OpenAPI document as Markdown, for the pages `http*.md` in `docs/reference`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

/// An enum with more variants than this is documented simply as a string.
const WORDS_MAX: usize = 8;

/// The schemas of request traces. Responses for keys contain them, but they are unstable.
const TRACE_SCHEMAS: [&str; 4] = ["Explanation", "ReplicaTrace", "StepKind", "TraceStep"];

/// Returns the file names and contents of the pages: two for requests, and one for the stable JSON
/// schemas. Links to unstable schemas lead to the OpenAPI document.
pub(crate) fn render(document: &Json) -> Vec<(&'static str, String)> {
    let mut data_references = BTreeSet::new();
    let operations = object_entries(&document["paths"]).flat_map(|(_, path)| object_entries(path));
    for (_, operation) in operations.filter(|(_, operation)| operation["tags"][0] != "cluster") {
        collect_references(document, operation, &mut data_references);
    }
    let (main_page, locks) = render_request_pages(document);
    let mut data_page = "# HTTP schemas: keys and buckets\n\nThis generated page lists JSON \
                         schemas used in the [HTTP reference](http.md).\n"
        .to_owned();
    let mut links = vec![("http.md", "problems".to_owned())];
    let mut unstable_anchors = Vec::new();
    for (name, schema) in object_entries(&document["components"]["schemas"]) {
        let is_data = data_references.contains(format!("#/components/schemas/{name}").as_str());
        if is_data && !TRACE_SCHEMAS.contains(&name.as_str()) {
            data_page += &format!("\n## {name}\n\n{}", describe_schema(document, schema));
            links.push(("http-data.md", name.to_lowercase()));
        } else {
            unstable_anchors.push(name.to_lowercase());
        }
    }
    let mut pages = vec![
        ("http.md", main_page),
        ("http-data.md", data_page),
        ("http-locks.md", locks),
    ];
    // `describe_type` emits same-page links. Add the file name if the section is on another page.
    for (current_file, page) in &mut pages {
        for (file, anchor) in links.iter().filter(|(file, _)| file != current_file) {
            *page = page.replace(&format!("(#{anchor})"), &format!("({file}#{anchor})"));
        }
        for anchor in &unstable_anchors {
            *page = page.replace(&format!("(#{anchor})"), "(openapi.json)");
        }
    }
    pages
}

/// Collects all schema references that are reachable from `value`.
fn collect_references<'a>(document: &'a Json, value: &'a Json, found: &mut BTreeSet<&'a str>) {
    if value["$ref"].as_str().is_some_and(|to| found.insert(to)) {
        collect_references(document, resolve_reference(document, value), found);
    }
    let members = object_entries(value).map(|(_, member)| member);
    for inner in members.chain(value.as_array().into_iter().flatten()) {
        collect_references(document, inner, found);
    }
}

/// Renders the main page and the lock page.
fn render_request_pages(document: &Json) -> (String, String) {
    let mut locks =
        "# HTTP lock API\n\nThis generated page is part of the [HTTP reference](http.md).\n\n## \
         Locks\n"
            .to_owned();
    let mut page = format!(
        "# HTTP reference\n\nThis page is generated from the [OpenAPI document](openapi.json), \
         which every node serves at\n`/openapi.json`. See [the guides](../using/keys.md) for \
         usage. JSON schemas are listed\nseparately for [keys and buckets](http-data.md). Those \
         for the cluster, layouts and request traces may\n[change in any \
         version](../operating/upgrading.md), and are only in the OpenAPI document.\n\n{}\n",
        str_or_empty(&document["info"]["description"])
    );
    page += "\nCommon response headers:\n\n| header | description |\n|---|---|\n";
    for (name, header) in object_entries(&document["components"]["headers"]) {
        page += &table_row([&inline_code(name), &description_cell(header)]);
    }
    // Error responses are shared by all operations, and keyed by status.
    let mut problems = BTreeMap::new();
    for tag in document["tags"].as_array().unwrap() {
        page += &format!("\n## {}\n", str_or_empty(&tag["description"]));
        let section = if tag["name"] == "locks" {
            page += "\nSee the [HTTP lock API](http-locks.md).\n";
            &mut locks
        } else {
            &mut page
        };
        for (path, operations) in object_entries(&document["paths"]) {
            for method in ["get", "put", "post", "delete"] {
                let operation = &operations[method];
                if operation["tags"][0] == tag["name"] {
                    let summary = str_or_empty(&operation["summary"]);
                    *section += &format!("\n### {summary}\n\n`{} {path}`\n", method.to_uppercase());
                    *section += &describe_operation(document, operation, &mut problems);
                }
            }
        }
    }
    page += "\n## Problems\n\nEvery problem `type` has the prefix `urn:quorate:problem:`.\n\n| \
         status | types |\n|---|---|\n";
    for (status, problem) in problems {
        page += &table_row([status, &description_cell(problem).replace(". `", ".<br>`")]);
    }
    (page, locks)
}

fn describe_schema(document: &Json, schema: &Json) -> String {
    let mut members = String::new();
    for (name, member) in properties(document, schema) {
        members += &table_row([
            &inline_code(name),
            &describe_type(member),
            &description_cell(member),
        ]);
    }
    let content = match members.as_str() {
        "" => format!("Type: {}.\n", describe_type(schema)),
        members => format!("| field | type | description |\n|---|---|---|\n{members}"),
    };
    format!("{}\n\n{content}", str_or_empty(&schema["description"]))
}

fn describe_operation<'a>(
    document: &'a Json,
    operation: &'a Json,
    problems: &mut BTreeMap<&'a String, &'a Json>,
) -> String {
    let mut part = String::new();
    if let Some(description) = operation["description"].as_str() {
        part += &format!("\n{description}\n");
    }
    if let Some(parameters) = operation["parameters"].as_array() {
        part += "\n| parameter | in | type | description |\n|---|---|---|---|\n";
        for parameter in parameters
            .iter()
            .map(|given| resolve_reference(document, given))
        {
            let [name, location] = [&parameter["name"], &parameter["in"]].map(str_or_empty);
            let kind = describe_type(&parameter["schema"]);
            part += &table_row([
                &inline_code(name),
                location,
                &kind,
                &description_cell(parameter),
            ]);
        }
    }
    if let Some(body) = media_types(&operation["requestBody"]) {
        part += &format!("\n{body}\n");
    }
    part += "\n| status | response |\n|---|---|\n";
    let mut problem_statuses = Vec::new();
    for (status, response) in object_entries(&operation["responses"]) {
        if response["$ref"].is_string() {
            problems.insert(status, resolve_reference(document, response));
            problem_statuses.push(status.as_str());
            continue;
        }
        let mut lines = vec![description_cell(response)];
        lines.extend(media_types(response));
        // Referenced headers are already listed in the table of common response headers.
        let inline_headers =
            object_entries(&response["headers"]).filter(|(_, header)| header["$ref"].is_null());
        lines.extend(
            inline_headers.map(|(name, header)| format!("`{name}`: {}", description_cell(header))),
        );
        part += &table_row([status, &lines.join("<br>")]);
    }
    if !problem_statuses.is_empty() {
        part += &table_row([&problem_statuses.join(", "), "A [problem](#problems)."]);
    }
    part
}

/// The media types of a request or a response, if it has a body.
fn media_types(message: &Json) -> Option<String> {
    let all: Vec<String> = object_entries(&message["content"])
        .map(|(name, content)| match &content["schema"]["$ref"] {
            Json::Null => inline_code(name),
            _ => format!(
                "{} ({})",
                inline_code(name),
                describe_type(&content["schema"])
            ),
        })
        .collect();
    (!all.is_empty()).then(|| format!("Body: {}.", all.join(", ")))
}

/// The members of an object, including those of the schemas that it combines.
fn properties<'a>(document: &'a Json, schema: &'a Json) -> BTreeMap<&'a String, &'a Json> {
    let parts = schema["allOf"].as_array().into_iter().flatten();
    let inner = parts.flat_map(|part| properties(document, resolve_reference(document, part)));
    object_entries(&schema["properties"]).chain(inner).collect()
}

/// Describes a schema's type in Markdown.
fn describe_type(schema: &Json) -> String {
    let join_alternatives = |alternatives: &[Json], name: &dyn Fn(&Json) -> String| {
        alternatives
            .iter()
            .map(name)
            .collect::<Vec<_>>()
            .join(" or ")
    };
    if let Some(name) = str_or_empty(&schema["$ref"])
        .rsplit_once('/')
        .map(|(_, name)| name)
    {
        return format!("[{name}](#{})", name.to_lowercase());
    }
    match (&schema["enum"], &schema["oneOf"], &schema["type"]) {
        (Json::Array(words), ..) if words.len() <= WORDS_MAX => {
            join_alternatives(words, &|w| inline_code(str_or_empty(w)))
        }
        (_, Json::Array(variants), _) => join_alternatives(variants, &describe_type),
        (.., Json::Array(types)) => join_alternatives(types, &|name| {
            describe_type(&serde_json::json!({"type": name, "items": schema["items"]}))
        }),
        (.., Json::String(name)) if name == "array" => {
            format!("list of {}", describe_type(&schema["items"]))
        }
        (.., Json::String(name)) => name.clone(),
        _ => "any".to_owned(),
    }
}

fn resolve_reference<'a>(document: &'a Json, value: &'a Json) -> &'a Json {
    match value["$ref"].as_str() {
        Some(reference) => document.pointer(&reference[1..]).unwrap(),
        None => value,
    }
}

fn object_entries(value: &Json) -> impl Iterator<Item = (&String, &Json)> {
    value.as_object().into_iter().flatten()
}

fn str_or_empty(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

fn inline_code(text: &str) -> String {
    format!("`{text}`")
}

/// Returns the `description` of an OpenAPI object as a single-line Markdown table cell.
fn description_cell(described: &Json) -> String {
    let variants = described["oneOf"].as_array().into_iter().flatten();
    let mut all = std::iter::once(described).chain(variants);
    let description = all.find_map(|described| described["description"].as_str());
    let lines = description.unwrap_or_default().replace("\n- ", "<br>- ");
    lines.replace('\n', " ").replace('|', "\\|")
}

fn table_row<const N: usize>(cells: [&str; N]) -> String {
    format!("| {} |\n", cells.join(" | "))
}
