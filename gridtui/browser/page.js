// Take keys without a click first.
addEventListener("load", () => document.querySelector("#terminal textarea").focus());
