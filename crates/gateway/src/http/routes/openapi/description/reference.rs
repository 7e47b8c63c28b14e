//! Renders the OpenAPI document as Markdown, for the pages `http*.md` in `docs/reference`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

/// A type with more words is only called a string.
const WORDS_MAX: usize = 8;

/// The names and contents of the pages: two for the requests, and three for their documents.
pub(crate) fn render(document: &Json) -> Vec<(&'static str, String)> {
    let mut about_data = BTreeSet::new();
    let operations = object(&document["paths"]).flat_map(|(_, path)| object(path));
    for (_, operation) in operations.filter(|(_, operation)| operation["tags"][0] != "cluster") {
        collect_references(document, operation, &mut about_data);
    }
    let (requests, locks) = requests(document);
    let mut pages = vec![
        ("http.md", requests),
        ("http-data.md", introduction("keys and buckets")),
        ("http-cluster.md", introduction("cluster")),
        ("http-layouts.md", introduction("layouts")),
        ("http-locks.md", locks),
    ];
    let mut links = vec![("http.md", "problems".to_owned())];
    for (name, schema) in object(&document["components"]["schemas"]) {
        let is_data = about_data.contains(format!("#/components/schemas/{name}").as_str());
        let topic = match name.as_str() {
            _ if is_data => 1,
            "NodeProgress" | "NodePlan" => 3,
            _ if name.starts_with("Layout") => 3,
            _ => 2,
        };
        let (file, page) = &mut pages[topic];
        *page += &format!("\n## {name}\n\n{}", describe_schema(document, schema));
        links.push((*file, name.to_lowercase()));
    }
    // `type_of` links to a section of the same page. Add the file if the section is elsewhere.
    for (own, page) in &mut pages {
        for (file, anchor) in links.iter().filter(|(file, _)| file != own) {
            *page = page.replace(&format!("(#{anchor})"), &format!("({file}#{anchor})"));
        }
    }
    pages
}

fn introduction(topic: &str) -> String {
    format!(
        "# HTTP schemas: {topic}\n\nThis generated page lists JSON schemas used in the [HTTP \
         reference](http.md).\n"
    )
}

/// Adds all references that can be reached from `value`.
fn collect_references<'a>(document: &'a Json, value: &'a Json, found: &mut BTreeSet<&'a str>) {
    if value["$ref"].as_str().is_some_and(|to| found.insert(to)) {
        collect_references(document, resolve(document, value), found);
    }
    let members = object(value).map(|(_, member)| member);
    for inner in members.chain(value.as_array().into_iter().flatten()) {
        collect_references(document, inner, found);
    }
}

/// The main page, and the page about locks.
fn requests(document: &Json) -> (String, String) {
    let mut locks =
        "# HTTP lock API\n\nThis generated page is part of the [HTTP reference](http.md).\n\n## \
         Locks\n"
            .to_owned();
    let mut page = format!(
        "# HTTP reference\n\nThis page is generated from the [OpenAPI document](openapi.json), \
         which every node serves at\n`/openapi.json`. See [the guides](../using/keys.md) for \
         usage. JSON schemas are listed\nseparately for [keys and buckets](http-data.md), [the \
         cluster](http-cluster.md) and\n[layouts](http-layouts.md).\n\n{}\n",
        text(&document["info"]["description"])
    );
    page += "\nCommon response headers:\n\n| header | description |\n|---|---|\n";
    for (name, header) in object(&document["components"]["headers"]) {
        page += &row([&code(name), &about(header)]);
    }
    // All operations share the problems, by status.
    let mut problems = BTreeMap::new();
    for tag in document["tags"].as_array().unwrap() {
        page += &format!("\n## {}\n", text(&tag["description"]));
        let section = if tag["name"] == "locks" {
            page += "\nSee the [HTTP lock API](http-locks.md).\n";
            &mut locks
        } else {
            &mut page
        };
        for (path, operations) in object(&document["paths"]) {
            for method in ["get", "put", "post", "delete"] {
                let operation = &operations[method];
                if operation["tags"][0] == tag["name"] {
                    let summary = text(&operation["summary"]);
                    *section += &format!("\n### {summary}\n\n`{} {path}`\n", method.to_uppercase());
                    *section += &describe(document, operation, &mut problems);
                }
            }
        }
    }
    page += "\n## Problems\n\nEvery problem `type` has the prefix `urn:quorate:problem:`.\n\n| \
         status | types |\n|---|---|\n";
    for (status, problem) in problems {
        page += &row([status, &about(problem).replace(". `", ".<br>`")]);
    }
    (page, locks)
}

fn describe_schema(document: &Json, schema: &Json) -> String {
    let mut members = String::new();
    for (name, member) in properties(document, schema) {
        members += &row([&code(name), &type_of(member), &about(member)]);
    }
    let content = match members.as_str() {
        "" => format!("Type: {}.\n", type_of(schema)),
        members => format!("| field | type | description |\n|---|---|---|\n{members}"),
    };
    format!("{}\n\n{content}", text(&schema["description"]))
}

fn describe<'a>(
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
        for parameter in parameters.iter().map(|given| resolve(document, given)) {
            let [name, place] = [&parameter["name"], &parameter["in"]].map(text);
            let kind = type_of(&parameter["schema"]);
            part += &row([&code(name), place, &kind, &about(parameter)]);
        }
    }
    if let Some(body) = media_types(&operation["requestBody"]) {
        part += &format!("\n{body}\n");
    }
    part += "\n| status | response |\n|---|---|\n";
    let mut problem_statuses = Vec::new();
    for (status, response) in object(&operation["responses"]) {
        if response["$ref"].is_string() {
            problems.insert(status, resolve(document, response));
            problem_statuses.push(status.as_str());
            continue;
        }
        let mut lines = vec![about(response)];
        lines.extend(media_types(response));
        // The other headers are in the table for any response.
        let own = object(&response["headers"]).filter(|(_, header)| header["$ref"].is_null());
        lines.extend(own.map(|(name, header)| format!("`{name}`: {}", about(header))));
        part += &row([status, &lines.join("<br>")]);
    }
    if !problem_statuses.is_empty() {
        part += &row([&problem_statuses.join(", "), "A [problem](#problems)."]);
    }
    part
}

/// The media types of a request or a response, if it has a body.
fn media_types(message: &Json) -> Option<String> {
    let media_type = |(name, content): (&String, &Json)| match &content["schema"]["$ref"] {
        Json::Null => code(name),
        _ => format!("{} ({})", code(name), type_of(&content["schema"])),
    };
    let all: Vec<String> = object(&message["content"]).map(media_type).collect();
    (!all.is_empty()).then(|| format!("Body: {}.", all.join(", ")))
}

/// The members of an object, including those of the schemas that it combines.
fn properties<'a>(document: &'a Json, schema: &'a Json) -> BTreeMap<&'a String, &'a Json> {
    let parts = schema["allOf"].as_array().into_iter().flatten();
    let inner = parts.flat_map(|part| properties(document, resolve(document, part)));
    object(&schema["properties"]).chain(inner).collect()
}

/// The type of a value, in words.
fn type_of(schema: &Json) -> String {
    let any = |of: &[Json], name: &dyn Fn(&Json) -> String| {
        of.iter().map(name).collect::<Vec<_>>().join(" or ")
    };
    if let Some(name) = text(&schema["$ref"]).rsplit_once('/').map(|(_, name)| name) {
        return format!("[{name}](#{})", name.to_lowercase());
    }
    match (&schema["enum"], &schema["oneOf"], &schema["type"]) {
        (Json::Array(words), ..) if words.len() <= WORDS_MAX => any(words, &|w| code(text(w))),
        (_, Json::Array(variants), _) => any(variants, &type_of),
        (.., Json::Array(types)) => any(types, &|one| {
            type_of(&serde_json::json!({"type": one, "items": schema["items"]}))
        }),
        (.., Json::String(name)) if name == "array" => {
            format!("list of {}", type_of(&schema["items"]))
        }
        (.., Json::String(name)) => name.clone(),
        _ => "any".to_owned(),
    }
}

fn resolve<'a>(document: &'a Json, value: &'a Json) -> &'a Json {
    match value["$ref"].as_str() {
        Some(reference) => document.pointer(&reference[1..]).unwrap(),
        None => value,
    }
}

fn object(value: &Json) -> impl Iterator<Item = (&String, &Json)> {
    value.as_object().into_iter().flatten()
}

fn text(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

fn code(text: &str) -> String {
    format!("`{text}`")
}

/// The description of something, as a cell of a table, which has only one line.
fn about(described: &Json) -> String {
    let variants = described["oneOf"].as_array().into_iter().flatten();
    let mut all = std::iter::once(described).chain(variants);
    let description = all.find_map(|described| described["description"].as_str());
    let lines = description.unwrap_or_default().replace("\n- ", "<br>- ");
    lines.replace('\n', " ").replace('|', "\\|")
}

fn row<const N: usize>(cells: [&str; N]) -> String {
    format!("| {} |\n", cells.join(" | "))
}
