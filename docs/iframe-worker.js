// Browsers start no worker from a file on the disk, and the search needs one.
// There, this stand-in runs the worker's script in a hidden frame. The theme
// looks for "iframe-worker" in this file's name, and otherwise downloads one.
if (location.protocol === "file:") {
  window.Worker = class extends EventTarget {
    constructor(url) {
      super();
      const frame = document.createElement("iframe");
      frame.hidden = true;
      document.body.append(frame);
      const scope = frame.contentWindow;
      scope.postMessage = data =>
        this.dispatchEvent(new MessageEvent("message", {data}));
      const script = scope.document.createElement("script");
      script.src = url;
      this.loaded = new Promise(resolve => script.onload = () => resolve(scope));
      scope.document.head.append(script);
    }

    async postMessage(data) {
      (await this.loaded).dispatchEvent(new MessageEvent("message", {data}));
    }
  };
}
