# Uploads the files of a release to registries, once a maintainer has published the draft that
# release.yml made. CONTRIBUTING.md says what each environment needs.
name: publish
on:
  release:
    types: [released]
permissions:
  contents: read
jobs:
  registries:
    strategy:
      # PyPI and npm accept a version only once, so each upload must be able to run again alone.
      fail-fast: false
      matrix:
        include:
          - { environment: pypi, formats: wheel }
          - { environment: npm, formats: npm }
          - { environment: images, formats: "image,chart" }
    runs-on: ubuntu-24.04
    container: rust:bookworm
    environment: ${{ matrix.environment }}
    timeout-minutes: 30
    permissions:
      contents: read
      # PyPI and npm accept this identity in place of a token.
      id-token: write
      # For GitHub's own registry of images.
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - if: matrix.environment == 'npm'
        uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: ./x package download --tag="$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
      - run: ./x package publish --only="$FORMATS" --registry="$REGISTRY"
        env:
          FORMATS: ${{ matrix.formats }}
          REGISTRY: ${{ vars.REGISTRY }}
          CORACLE_REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          # The job's token goes to a registry only if this user's name asks for it.
          CORACLE_REGISTRY_PASSWORD: ${{ vars.REGISTRY_USER == 'github-actions' && github.token || secrets.REGISTRY_PASSWORD }}
