<?php
// Calls a service in one session, with each compression that PHP has, and prints the answers.
// Arguments: the session's id, then the URLs of the nodes.

$group = new SoapHeader("http://ws.apache.org/namespaces/axis2", "ServiceGroupId", $argv[1]);
$calls = 0;
foreach ([SOAP_1_1, SOAP_1_2] as $version) {
    foreach ([SOAP_COMPRESSION_GZIP, SOAP_COMPRESSION_DEFLATE] as $compression) {
        $client = new SoapClient(null, [
            "location" => $argv[2 + intdiv($calls++, 2) % ($argc - 2)],
            "uri" => "urn:counter",
            "soap_version" => $version,
            "compression" => SOAP_COMPRESSION_ACCEPT | $compression | 6,
        ]);
        echo implode($client->__soapCall("Count", [], null, $group)), "\n";
    }
}
