// The dialog in which a user enters or confirms an action.

import { focus, html, redraw } from "./kit_render.js";
import { Component, createRef } from "./preact.js";

let dialogCount = 0;

/**
 * The rejection of an action that would replace something which the user has not seen.
 *
 * The dialog shows `message`, and labels its button with `action`. If the user clicks that button, `submit` receives
 * `found`, which identifies what the user has agreed to replace.
 */
export class Conflict extends Error {
  constructor(message, action, found) {
    super(message);
    this.action = action;
    this.found = found;
  }
}

/**
 * A modal form that stays open, with its input, until its action has succeeded or the user cancels it.
 *
 * Open one with `Session.openDialog`. Its options are:
 *
 * - `title`, and `action`, which labels the button. Set `danger` for an irreversible action.
 * - `text()` returns the explanation. It is called for each redraw, so that its counts stay current.
 * - `fields`: Each is `{name, label, value, required, readonly, lines, type, choices, hint, isKey}`. `lines` selects a
 *   multiline input, and `choices` maps the values of a menu to their labels. A field with `isKey` names the action's
 *   target, so changing it withdraws the offer of a `Conflict`.
 * - `submit(values, found)` runs the action, and returns the text of the notification. The dialog shows any error.
 * - `outdated()` returns why the initial values may no longer be shown, if that is so. The dialog then closes, unless
 *   that would lose the user's input.
 * - `settled()` is called after each attempt, whatever its outcome.
 */
export class Dialog extends Component {
  state = { isPending: false, error: "", conflict: null };
  #id = `dialog${++dialogCount}`;
  #element = createRef();
  #hasInput = false;

  componentDidMount() {
    this.#element.current.showModal();
  }

  componentDidUpdate() {
    const { session, options } = this.props;
    const reason = !this.#hasInput && this.#element.current.open && options.outdated?.();
    if (!reason) return;
    this.#element.current.close();
    session.notify(`“${options.title}” was closed, because ${reason}.`, { bad: true });
  }

  async #submit(event) {
    event.preventDefault();
    this.#hasInput = true;
    if (this.state.isPending) return;
    const { session, options } = this.props;
    this.setState({ isPending: true, error: "" });
    try {
      session.notify(await options.submit(Object.fromEntries(new FormData(event.target)), this.state.conflict?.found));
      this.#element.current?.close();
      session.dialogs.delete(options);
    } catch (error) {
      this.setState({ isPending: false, error: error.message, conflict: error instanceof Conflict ? error : this.state.conflict });
      this.#element.current?.showModal(); // The user may have closed the dialog while the action was pending.
    }
    options.settled?.();
  }

  #onClose() {
    // A request cannot be recalled, so a pending dialog remains until it can report the outcome.
    if (!this.state.isPending) this.props.session.dialogs.delete(this.props.options);
    redraw();
  }

  #renderField({ name, label, value = "", required, readonly, lines, type = "text", choices, hint, isKey }, autofocus) {
    const id = `${this.#id}-${name}`;
    const input = {
      id, name, required, autofocus, defaultValue: value, readonly: readonly || this.state.isPending, autocomplete: "off", spellcheck: false,
      onInput: () => isKey && this.setState({ conflict: null, error: "" }),
    };
    const renderChoice = ([choice, text]) => html`<option value=${choice} defaultSelected=${choice === value}>${text}</option>`;
    return html`
      <label for=${id}>${label}</label>
      ${choices ? html`<select id=${id} name=${name}>${Object.entries(choices).map(renderChoice)}</select>`
        : lines ? html`<textarea rows="7" ...${input} />` : html`<input type=${type} ...${input} />`}
      ${hint && html`<p class="soft">${hint}</p>`}`;
  }

  render({ options: { title, text, action, danger, fields = [] } }, { isPending, error, conflict }) {
    const firstEditable = fields.find(({ readonly }) => !readonly);
    const isHidden = this.#element.current?.open === false;
    // A second click or Enter must not accept a conflict that the user has not read, so its message takes the focus.
    const ignoreDoubleClick = (event) => event.detail > 1 && event.preventDefault();
    return html`
      <dialog ref=${this.#element} aria-labelledby=${this.#id} onClose=${() => this.#onClose()}>
        <form onInput=${() => (this.#hasInput = true)} onSubmit=${(event) => this.#submit(event)}>
          <h2 id=${this.#id}>${title}</h2>
          <p>${text?.()}</p>
          ${fields.map((field) => this.#renderField(field, field === firstEditable))}
          ${error && html`<p class="bad" role="alert" tabindex="-1" ref=${conflict && focus}>${error}</p>`}
          ${isPending && html`<p class="pending warn" role="status">Waiting for the node. The action is pending, and closing this dialog does not cancel it.</p>`}
          <div class="buttons">
            <button type="button" onClick=${() => this.#element.current.close()}>${isPending ? "Close" : "Cancel"}</button>
            <button class=${danger || conflict ? "danger" : "main"} aria-disabled=${isPending} onClick=${ignoreDoubleClick}>${conflict?.action ?? action}</button>
          </div>
        </form>
      </dialog>
      ${isPending && isHidden && html`<p class="notification pending" role="status">“${title}” is still pending, and can still take effect.</p>`}`;
  }
}
