# Publishes a tagged release. contributing/releasing.md lists the settings that this needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

concurrency:
  group: release

jobs:
  # Everything is built before anything is published. Only this job runs code of the repository or its dependencies.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    env:
      URL: ${{ github.server_url }}/${{ github.repository }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version-file: .node-version
      - name: Check the tag
        run: python3 -m tools.releases check "$GITHUB_REF_NAME"
      - name: Check that the commit is on main, where CI runs
        run: git merge-base --is-ancestor HEAD origin/main
      - run: make image release site URL="$URL"
      - name: Try the image, and save it
        run: |
          image="raftq:${GITHUB_REF_NAME#v}"
          docker run --rm --network none --entrypoint raftq "$image" --version
          docker save --output build/image.tar "$image"
      - uses: actions/upload-artifact@v6
        with:
          name: package
          path: dist/raftq-*
          if-no-files-found: error
      - uses: actions/upload-artifact@v6
        with:
          name: image
          path: build/image.tar
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v5
        with:
          path: build/site
          retention-days: 30 # the default of one day can end before the release is approved

  package:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write # trusted publishing
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: package
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  image:
    needs: package # so that the approval of `pypi` covers the image too
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: image
      - name: Push the image
        env:
          TOKEN: ${{ github.token }}
        run: |
          version="${GITHUB_REF_NAME#v}"
          name="ghcr.io/${GITHUB_REPOSITORY,,}"
          docker load --input image.tar
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for tag in "$version" latest; do
            docker tag "raftq:$version" "$name:$tag"
            docker push "$name:$tag"
          done

  site:
    needs: package # the site's commands install the package
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    permissions:
      id-token: write
      pages: write
    steps:
      - id: deployment
        uses: actions/deploy-pages@v5
