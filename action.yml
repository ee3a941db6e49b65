name: Lint a Kong plugin
description: Check a plugin the way several versions of Kong would load it, and write the findings as SARIF. It can also compare the plugin with its saved behaviour. Needs a Linux runner.

inputs:
  path:
    description: Directory of the plugin, or of several plugins
    default: .
  kong:
    description: Versions of Kong, separated by spaces or commas. Quote a single one, or YAML reads 3.10 as 3.1
    default: 3.4 3.9
  args:
    description: More options for `kctl plugin lint`, separated by spaces
    default: ""
  against:
    description: File of `kctl plugin try --save`. The action fails if the plugin behaves differently on the `kong` in PATH
    default: ""
  try-args:
    description: More arguments for `kctl plugin try`, quoted as in a shell. Without `against`, they run a plain trial
    default: ""
  sarif:
    description: File to write
    default: kctl.sarif
  kctl:
    description: Executable to use. By default, the action downloads the release of its tag, or builds kctl if there is none
    default: ""

runs:
  using: composite
  steps:
    - shell: bash
      run: '"$GITHUB_ACTION_PATH/deploy/lint-action"'
      env:
        INPUT_PATH: ${{ inputs.path }}
        INPUT_KONG: ${{ inputs.kong }}
        INPUT_ARGS: ${{ inputs.args }}
        INPUT_AGAINST: ${{ inputs.against }}
        INPUT_TRY_ARGS: ${{ inputs.try-args }}
        INPUT_SARIF: ${{ inputs.sarif }}
        INPUT_KCTL: ${{ inputs.kctl }}
        ACTION_REPOSITORY: ${{ github.action_repository }}
        ACTION_REF: ${{ github.action_ref }}
