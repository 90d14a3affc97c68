"""Credentials as real tools take them, with made-up values. The forms were chosen without regard to the filter."""

import hashlib
from dataclasses import dataclass


@dataclass(frozen=True)
class Form:
    """One way to pass a credential.

    Attributes:
        tool: The tool that takes it.
        name: An environment variable or an option of the job. Empty if the text only occurs in the program's output.
        template: The value or the text, with ``{}`` for the credential.
    """

    tool: str
    name: str
    template: str = "{}"

    @property
    def secret(self) -> str:
        return "Zq" + hashlib.sha256(self.tool.encode()).hexdigest()[:30]

    @property
    def value(self) -> str:
        return self.template.replace("{}", self.secret)


FORMS = (
    Form("fabric-cli", "FAB_TOKEN_ONELAKE"),
    Form("fabric-cli certificate", "FAB_SPN_CERT_PASSWORD"),
    Form("neocities", "NEOCITIES_KEY"),
    Form("redis-cli", "REDISCLI_AUTH"),
    Form("sshpass", "SSHPASS"),
    Form("rclone", "RCLONE_CONFIG_MYSFTP_PASS"),
    Form("proxy", "FTP_PROXY", "https://user:{}@proxy.invalid:3128"),
    Form("sentry", "SENTRY_DSN", "https://{}@o0.ingest.invalid/0"),
    Form("azure", "AZURE_STORAGE_CONNECTION_STRING", "AccountName=me;AccountKey={};EndpointSuffix=core.invalid"),
    Form("gitlab runner", "DOCKER_AUTH_CONFIG", '{"auths":{"registry.invalid":{"auth":"{}"}}}'),
    Form("elastic", "OTEL_EXPORTER_OTLP_HEADERS", "Authorization=ApiKey%20{}"),
    Form("honeycomb", "OTEL_EXPORTER_OTLP_TRACES_HEADERS", "x-honeycomb-team={}"),
    Form("apprise discord", "APPRISE_URLS", "discord://4174216298/{}"),
    Form("healthchecks", "HEALTHCHECK_URL", "https://hc-ping.invalid/{}"),
    Form("apprise telegram", "--notify", "tgram://123456789:{}/12315544"),
    Form("apprise gotify", "--alerts", "gotify://gotify.invalid/{}"),
    Form("teams", "--url", "https://outlook.invalid/webhook/a1/IncomingWebhook/{}/b2"),
    Form("oracle", "--connect", "scott/{}@orcl"),
    Form("odbc", "--odbc", "DSN=runs;UID=me;PWD={};"),
    Form("curl user", "--user", "trainer:{}"),
    Form("curl header", "--header", "x-api-key: {}"),
    Form("spark", "--conf", "fs.azure.account.key.me.dfs.core.invalid={}"),
    Form("telegram", "", "404 for url: https://api.telegram.invalid/bot123456789:{}/sendMessage"),
    Form("ifttt", "", "401 for url: https://maker.ifttt.invalid/trigger/done/with/key/{}"),
    Form("docker", "", "Command '['docker', 'login', '-u', 'me', '-p', '{}']' returned non-zero exit status 1"),
    Form("mysql", "", "+ mysql -u root -p{} runs"),
    Form("curl", "", "+ curl -u trainer:{} https://data.invalid/"),
    Form("netrc", "", "machine api.wandb.invalid login user password {}"),
    Form("cookie", "", "Cookie: theme=dark; sessionid={}"),
    Form("aws configure", "", "+ aws configure set aws_secret_access_key {}"),
)
HARMLESS = {
    "--tokenizer": "meta-llama/Llama-3.1-8B",
    "--max-tokens": "512",
    "--text-key": "document_text",
    "--key-column": "customer-id",
    "--pad-token": "<|finetune_pad|>",
    "--revision": "0e9e39f249a16976918f6564b8830bc894c89659",
    "--data": "s3://corpus/8f3a1c2e9b7d4f60a1b2c3d4e5f60718/train",
    "--config": "https://hub.invalid/org/model/resolve/0e9e39f249a16976918f6564b8830bc894c89659/config.json",
    "--tracker": "http://tracker-7d9f8b6c5d-x2k4q:5000/runs",
    "REWARD_KEY": "val/mean_reward",
}
