# Pushing a tag such as v0.1.0 publishes a release. A manual run is a dry run, which skips only the `publish` job.
# docs/internals/releases.md describes the one-time setup.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash # with pipefail, even in a container

env:
  PONTOON_COMMIT: ${{ github.sha }}
  PONTOON_REPOSITORY: ${{ github.server_url }}/${{ github.repository }}
  PONTOON_MAINTAINER: ${{ vars.MAINTAINER }}

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.names.outputs.version }}
      image: ${{ steps.names.outputs.image }}
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - id: names
        run: |
          fail() { echo "::error::$*"; exit 1; }
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          [[ $PONTOON_MAINTAINER = *" <"*@*">" ]] || fail "set the repository variable MAINTAINER to: Name <address>"
          for field in version appVersion; do
            grep -qxF "$field: $version" packaging/helm/Chart.yaml || fail "set $field in Chart.yaml to $version"
          done
          if [ "$GITHUB_EVENT_NAME" = push ]; then
            [ "$GITHUB_REF_NAME" = "v$version" ] || fail "the tag must be v$version, as in Cargo.toml"
            grep -qxE "## $version \([0-9-]{10}\)" CHANGELOG.md || fail "add the date of $version to CHANGELOG.md"
          fi
          printf '%s\n' "version=$version" "image=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"

  checks:
    needs: version
    uses: ./.github/workflows/ci.yaml

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: testing/dependencies --require-advisories

  packages:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install --yes --no-install-recommends python3-venv
      - run: .ci/install package wheel
      - run: |
          mkdir files
          package=$(packaging/build)
          # GitHub would replace the tilde in a release candidate's name, which breaks SHA256SUMS.
          cp "$package" "files/$(basename "$package" | tr '~' .)"
          packaging/archive target/pgo/pontoon files
          packaging/wheel target/pgo/pontoon files
          # With this profile, anyone can reproduce the package.
          cp target/pgo/pontoon.profdata "files/pontoon-$VERSION-$(uname -m).profdata"
        env:
          VERSION: ${{ needs.version.outputs.version }}
      - name: The wheel starts a cluster that survives a failover
        run: |
          python3 -m venv target/trial
          target/trial/bin/pip install files/*.whl redis==8.2.1
          target/trial/bin/pontoon --version | grep -F "$PONTOON_COMMIT"
          target/trial/bin/pytest examples/test_failover.py
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: files/
          if-no-files-found: error

  # For development only. If this job fails, the release has no macOS wheel.
  macos:
    needs: version
    continue-on-error: true
    runs-on: macos-15
    timeout-minutes: 60
    env:
      MACOSX_DEPLOYMENT_TARGET: "13.0"
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: .ci/install protoc-macos
      - run: PROTOC=$PWD/target/tools/protoc-macos/bin/protoc cargo build --locked --release
      - run: |
          mkdir files
          python3 -m venv target/tools/wheel
          target/tools/wheel/bin/pip install hatchling==1.33.0 wheel==0.48.0 redis==8.2.1
          packaging/wheel target/release/pontoon files
          target/tools/wheel/bin/pip install files/*.whl
          target/tools/wheel/bin/pytest examples/test_failover.py
      - uses: actions/upload-artifact@v4
        with:
          name: packages-macos
          path: files/
          if-no-files-found: error

  image:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: testing/system/image dist
      - run: docker run --rm localhost/pontoon --version | grep -F "$PONTOON_COMMIT"
      - run: docker save --output "$(uname -m).tar" localhost/pontoon
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.runner }}
          path: "*.tar"
          if-no-files-found: error

  assemble:
    needs: [version, packages, macos]
    runs-on: ubuntu-24.04
    env:
      VERSION: ${{ needs.version.outputs.version }}
      IMAGE: ${{ needs.version.outputs.image }}
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - uses: actions/download-artifact@v4
        with: { pattern: "packages-*", merge-multiple: true, path: release/files }
      - run: pipx run twine check --strict release/files/*.whl
      - run: |
          sed -i "s|localhost/pontoon|$IMAGE|" packaging/helm/values.yaml packaging/helm/examples/*.yaml
          helm package packaging/helm --destination release/files
          packaging/notes "$VERSION" "$PONTOON_REPOSITORY" "$IMAGE" | tee release/notes.md >>"$GITHUB_STEP_SUMMARY"
          cd release/files
          sums=$(sha256sum -- *)
          echo "$sums" >SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release/
          if-no-files-found: error

  # After a failure, this job can be rerun. The release page comes last, because it links to everything else.
  publish:
    if: github.event_name == 'push'
    needs: [version, checks, advisories, image, assemble]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
      packages: write
      id-token: write # for PyPI's trusted publishing
    env:
      VERSION: ${{ needs.version.outputs.version }}
      IMAGE: ${{ needs.version.outputs.image }}
      IS_CANDIDATE: ${{ contains(needs.version.outputs.version, '-') }}
    steps:
      - uses: actions/download-artifact@v4
        with: { name: release }
      - uses: actions/download-artifact@v4
        with: { pattern: "image-*", merge-multiple: true, path: images }
      - name: Push the image
        run: |
          docker login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for cpu in x86_64 aarch64; do
            docker load --input "images/$cpu.tar"
            docker tag localhost/pontoon "$IMAGE:$VERSION-$cpu"
            docker push "$IMAGE:$VERSION-$cpu"
          done
          tags=(--tag "$IMAGE:$VERSION")
          [ "$IS_CANDIDATE" = true ] || tags+=(--tag "$IMAGE:latest")
          docker buildx imagetools create "${tags[@]}" "$IMAGE:$VERSION"-{x86_64,aarch64}
        env:
          GH_TOKEN: ${{ github.token }}
      - run: mkdir dist && cp files/*.whl dist/
      - uses: pypa/gh-action-pypi-publish@release/v1
        with: { skip-existing: true }
      - run: gh release create "v$VERSION" --verify-tag --title "Pontoon $VERSION" --notes-file notes.md --prerelease="$IS_CANDIDATE" files/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
