// Indents JSON. Only the whitespace between tokens changes: `JSON.stringify` would round large
// numbers, rewrite escapes, reorder numeric names and drop duplicate ones.

/** Deeper JSON is left as it is, because its indentation would dwarf its contents. */
const DEPTH_MAX = 32;
/** The server's escapes for the characters that JSON needs. */
const ESCAPES = { "\\\\": "\\", "\\n": "\n", "\\x09": "\t", "\\x0d": "\r" };
const TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;

/** Takes a text as the server has escaped it. Returns the stored text, or null unless it's a JSON object or array without invisible characters. */
export function unescapeJson(escaped) {
  let isPrintable = true;
  const text = escaped.replace(/\\(?:x..|.)/g, escape => {
    isPrintable &&= escape in ESCAPES;
    return ESCAPES[escape];
  });
  return isPrintable && /^\s*[{[]/.test(text) && isJson(text) ? text : null;
}

/** Takes valid JSON. */
export function formatJson(text) {
  let depth = 0, formatted = "";
  const newLine = () => `\n${"  ".repeat(depth)}`;
  for (const token of text.match(TOKEN)) {
    if (token === "{" || token === "[") {
      if (++depth > DEPTH_MAX) return text;
      formatted += token + newLine();
    } else if (token === "}" || token === "]") {
      depth--;
      formatted += newLine() + token;
    } else if (token === ",") formatted += token + newLine();
    else formatted += token === ":" ? ": " : token;
  }
  return formatted;
}

/** Takes JSON as the server has escaped it, and restores its own backslashes. JSON has no `\x`, so those escapes stay unambiguous. */
export const plainJson = escaped => escaped.replaceAll("\\\\", "\\");

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}
