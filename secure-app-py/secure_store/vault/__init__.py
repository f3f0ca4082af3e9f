"""Compatibility with Vault's KV version 2 API and with Terraform's `http` backend.

This package only translates requests. Keys, versions, policies, audit entries and replication are
those of the native API in `api/keys/operations.py`.

The manual's page "Coming from Vault" has the differences from Vault 2.0.1 that affect access or
common clients. The remaining ones follow, apart from those of KV mounts, which are in `mounts.py`.

## Secrets

* A key keeps 20 versions, or as many as its own `max_versions`. Vault keeps 10, or as many as the
  mount's setting.
* A key's `created_time` is that of its oldest remaining version. Vault keeps the first one's.
* A key's `cas_required`, `max_versions` and `delete_version_after` also apply to the native
  `POST /set`.
* Undeleting a version does not change its `delete_version_after` period. Vault restarts the period.
* `"data": null` gets 400. Vault stores it.
* A path with an empty or `.` segment gets 400, and `LIST` leaves out such keys from the native API.
  Vault redirects or rejects such a path.
* A duration is limited to ten years.

## Tokens

* The `default` policy is not needed, and tokens omit it unless that role exists. Vault adds it to
  tokens.
* A child's TTL is capped by its parent's, and its default is 32 days, even for an admin. In Vault,
  it may exceed the parent's, but the child is revoked with the parent.
* A token that never expires has a `ttl` of ten years instead of 0, because clients accept 0 only
  for `root`.
* A renewal without `increment` uses the original TTL, whereas Vault repeats the previous increment.
  Its `num_uses` reports the remaining uses.
* Batch tokens are stored, unlike in Vault, and cannot be renewed. At a limit on the number of
  tokens, the oldest one is revoked to make room.

## AppRoles

* An AppRole may have 60,000 valid tokens. Vault has no limit.
* CIDR restrictions, `token_strictly_bind_ip`, `bind_secret_id=false`, `local_secret_ids` and
  `token_explicit_max_ttl` are rejected, and so are the endpoints for an AppRole's single settings.
* Disabling the AppRole method gets 400 while an AppRole exists, and otherwise has no effect. Vault
  deletes all AppRoles. The method has no settings.
* A request for the secret ID of an unknown AppRole, or for an unknown accessor, gets 404. Vault
  responds with 204, 403, 404 or 500.
* After repeated failed logins, wrong credentials get 429, and valid ones are delayed by 1 s. Vault
  responds with 403 for 15 minutes after five failed logins.

## JWT and Kubernetes mounts

* The store contacts the Kubernetes API server only to fetch keys, with `token_reviewer_jwt`. A
  wrong host or CA fails the configuration, and `pem_keys` needs no host. Vault contacts the server
  at each login, by default with its own or the client's token.
* `issuer` is checked unless `disable_iss_validation` is true. Vault checks it only with an explicit
  `disable_iss_validation=false`.
* Tuning a mount changes only its description, whereas Vault accepts any setting. `token_type` and
  TTLs other than the default of `768h` get 400. `listing_visibility` is only read back, and the
  other settings are ignored.
* Renaming a mount gets 404, whereas Vault moves it. In Terraform, set `disable_remount = true`
  first, so that the mount is replaced. After a failed rename, disable the old mount yourself.

## Accepted JWTs

* A JWT without `aud`, such as one from vault-action's `jwtPrivateKey`, is rejected. Vault accepts
  it for a role without an audience.
* A JWT is rejected if it lacks `exp`, exceeds 16 KiB, has a `typ` other than `JWT`, `JOSE` or
  `at+jwt`, or has another `iss` than the discovered one. Vault accepts all of these.
* A JWT without `iat` and `nbf` is valid until `exp`. In Vault, it is valid only shortly before
  `exp`.
* The bound number `22` matches `[22]`, but not `22.0`. In Vault, the opposite holds.
* A mapped claim that is not a string is copied as JSON. In Vault, it fails the login.

## JWT roles and their tokens

* An unknown field gets 400, and so does `ttl` beside a different `token_ttl`. Vault ignores both.
* A `token_period` above `token_max_ttl` gets 400. Vault accepts it.
* CIDRs, `groups_claim`, namespace selectors, `expiration_leeway` and `not_before_leeway` get 400.
  Vault supports them.
* A Kubernetes role's names and namespaces cannot both be `*`.
* A write that omits `role_type` selects `jwt`, and one that omits `bound_claims_type` keeps its
  value. Vault selects `oidc` and `string`.
* A role may have a number among globs, `*` among names, or periodic batch tokens. Vault responds
  with 400.
* A role's `policies`, `ttl` and other earlier names are read back only as `token_*`.
* A token's `explicit_max_ttl` is reported as 0, although the limit applies. In its metadata, `role`
  is in lowercase, and `service_account_secret_name` is absent.

## Responses

* A request that is both malformed and forbidden may get 400 where Vault sends 403, or the reverse.
* Error messages and `warnings` are worded differently, and some warnings are absent.
* `display_name`, `mount_type`, a mount's `accessor` and `config`, and the `description` of
  `secret/` and of login methods have other values.
* `entity_id`, `alias_metadata`, `created_by`, `deleted_by`, `last_updated_by`, `last_renewal` and
  the versions of plugins are empty or absent.
* `sys/mounts` lists only KV mounts. Vault also lists its built-in engines.
"""
