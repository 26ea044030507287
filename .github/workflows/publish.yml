# Uploads the wheels and the npm package of a release to PyPI and npm, once a maintainer has
# published the draft that release.yml made. CONTRIBUTING.md says what the registries need.
name: publish
on:
  release:
    types: [released]
permissions:
  contents: read
jobs:
  registries:
    strategy:
      # Neither upload can be repeated, so each must be able to run again alone.
      fail-fast: false
      matrix:
        registry: [pypi, npm]
    runs-on: ubuntu-24.04
    environment: ${{ matrix.registry }}
    timeout-minutes: 15
    permissions:
      contents: read
      # PyPI accepts this identity in place of a token.
      id-token: write
    steps:
      - name: Download the release's packages
        run: |
          gh release download "$GITHUB_REF_NAME" -p '*.whl' -p 'coracle-kv-*.tgz' -p SHA256SUMS
          sha256sum --check --ignore-missing SHA256SUMS
          mkdir dist && mv ./*.whl dist/
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
      - if: matrix.registry == 'pypi'
        uses: pypa/gh-action-pypi-publish@release/v1
      - if: matrix.registry == 'npm'
        uses: actions/setup-node@v4
        with:
          node-version: 22
          registry-url: https://registry.npmjs.org
      - if: matrix.registry == 'npm'
        run: npm publish ./coracle-kv-*.tgz
        env:
          NODE_AUTH_TOKEN: ${{ secrets.NPM_TOKEN }}
