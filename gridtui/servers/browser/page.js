// Take keys without a click first. The terminal reports its focus on the websocket, so wait for the class `-connected`.
addEventListener("load", () => {
  const terminal = document.getElementById("terminal");
  new MutationObserver(() => terminal.querySelector("textarea").focus()).observe(terminal, { attributeFilter: ["class"] });
});
