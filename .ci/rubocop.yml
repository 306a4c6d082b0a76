# RuboCop's default rules, with the limits and quotes of this repository.
AllCops:
  TargetRubyVersion: 3.1
  NewCops: enable
  SuggestExtensions: false
Layout/LineLength:
  Max: 100
Metrics:
  Enabled: false
Style/StringLiterals:
  EnforcedStyle: double_quotes
