// The menu of a page of finished recordings. The URL's fragment names the selected story.

const storyMenu = byId("recordings");

function selectRecording(index) {
  const selected = pageData[index];
  storyMenu.selectedIndex = index;
  byId("diagram").toggleAttribute("hidden", !selected.arrows.length);
  byId("code").hidden = !Object.keys(selected.sources).length;
  showRecording(selected, selected.failure ? Infinity : 0);
}

function selectFromUrl() {
  const named = pageData.findIndex(({ name }) => name && `#${encodeURIComponent(name)}` === location.hash);
  const failed = pageData.findIndex(({ failure }) => failure);
  selectRecording(named >= 0 ? named : Math.max(failed, 0));
}

storyMenu.append(...pageData.map(({ title }) => html("option", {}, title)));
storyMenu.hidden = pageData.length < 2;
storyMenu.onchange = () => {
  selectRecording(storyMenu.selectedIndex);
  history.replaceState(null, "", `#${encodeURIComponent(recording.name)}`);
};
addEventListener("hashchange", selectFromUrl);
selectFromUrl();
