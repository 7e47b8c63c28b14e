# Publishes the site to GitHub Pages, when a maintainer starts it. In the settings of the
# repository, the source of Pages must be "GitHub Actions". ci.yml checks the site for each change.
name: Site

on:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}

env:
  CCACHE_DIR: /home/runner/.cache/ccache

jobs:
  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/prepare
      - run: scripts/site --check
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/site

  publish:
    needs: site
    runs-on: ubuntu-24.04
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4
